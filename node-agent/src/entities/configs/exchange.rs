//! The calls to the leader for the work on plugin configurations.
//!
//! Configurations are not part of the spec, so the agent fetches them separately, as JSON in
//! chunks. The same goes for the leader's questions, which ask to compare configurations with
//! Kong's without writing them.

use async_trait::async_trait;
use kctl_kong_config::exchange::{ConfigAnswer, ConfigSet, Json, Question};
use kctl_protocol::codec::chunks;
use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigTask;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::agent::config_answer_message::Part;
use kctl_protocol::proto::agent::{
    ConfigAnswerHeader, ConfigAnswerMessage, ConfigWork, EntityChunk,
};
use kctl_protocol::spec::Failure;
use tonic::Streaming;

use crate::leader::{self, LeaderClient};

/// The port to the leader. Tests have their own implementation.
#[async_trait]
pub trait LeaderExchange: Send + Sync {
    /// Fetches the configurations that the task is about.
    async fn fetch_set(&self, task: &ConfigTask) -> Result<ConfigSet, Failure>;

    /// Asks the leader whether this node still has the task.
    ///
    /// # Errors
    /// `STALE_GRANT`.
    async fn confirm(&self, task: &ConfigTask) -> Result<(), Failure>;

    /// Replaces the task's set by one with the values that Kong has stored.
    async fn amend_set(&self, task: &ConfigTask, set: &ConfigSet) -> Result<(), Failure>;

    /// Fetches the question that the session has announced under this id.
    async fn fetch_question(&self, id: u64) -> Result<Question, Failure>;

    async fn send_answer(
        &self,
        question: u64,
        answer: Result<ConfigAnswer, Failure>,
    ) -> Result<(), Failure>;
}

impl LeaderClient {
    /// Identifies the task by its grant, the log position that assigned it to this node.
    fn config_request(&self, task: &ConfigTask) -> ConfigWork {
        ConfigWork {
            node: self.node.to_string(),
            grant: Some(task.grant.into()),
            ..ConfigWork::default()
        }
    }

    async fn open_config_stream(
        &self,
        request: ConfigWork,
    ) -> Result<Streaming<EntityChunk>, Fault> {
        let stream = self.client().await?.fetch_configs(request).await;
        Ok(stream.map_err(leader::fault)?.into_inner())
    }

    async fn fetch_configs<T: Json>(&self, request: ConfigWork) -> Result<T, Fault> {
        let mut stream = self.open_config_stream(request).await?;
        let mut bytes = Vec::new();
        while let Some(chunk) = stream.message().await.map_err(leader::fault)? {
            bytes.extend_from_slice(&chunk.data);
        }
        T::from_json(&bytes)
            .map_err(|e| Fault::new(Code::BAD_MESSAGE, format!("configurations: {e}")))
    }

    async fn upload(&self, header: ConfigAnswerHeader, json: Vec<u8>) -> Result<(), Fault> {
        let body = chunks(&json.into()).map(|chunk| Part::Chunk(chunk.to_vec()));
        let messages = std::iter::once(Part::Header(header))
            .chain(body)
            .map(|part| ConfigAnswerMessage { part: Some(part) });
        let mut client = self.client().await?;
        let response = client.answer_configs(tokio_stream::iter(messages)).await;
        response.map_err(leader::fault)?;
        Ok(())
    }
}

fn encode(message: &impl Json) -> Result<Vec<u8>, Fault> {
    let json = message.to_json();
    json.map_err(|error| Fault::new(Code::INTERNAL, error.to_string()))
}

#[async_trait]
impl LeaderExchange for LeaderClient {
    async fn fetch_set(&self, task: &ConfigTask) -> Result<ConfigSet, Failure> {
        Ok(self.fetch_configs(self.config_request(task)).await?)
    }

    async fn confirm(&self, task: &ConfigTask) -> Result<(), Failure> {
        // With `confirm`, the same call only checks the task, and sends no configurations.
        let request = ConfigWork {
            confirm: true,
            ..self.config_request(task)
        };
        // The leader confirms by accepting the call.
        self.open_config_stream(request).await?;
        Ok(())
    }

    async fn amend_set(&self, task: &ConfigTask, set: &ConfigSet) -> Result<(), Failure> {
        let header = ConfigAnswerHeader {
            node: self.node.to_string(),
            grant: Some(task.grant.into()),
            ..ConfigAnswerHeader::default()
        };
        Ok(self.upload(header, encode(set)?).await?)
    }

    async fn fetch_question(&self, id: u64) -> Result<Question, Failure> {
        let request = ConfigWork {
            node: self.node.to_string(),
            grant: None,
            question: id,
            confirm: false,
        };
        Ok(self.fetch_configs(request).await?)
    }

    async fn send_answer(
        &self,
        question: u64,
        answer: Result<ConfigAnswer, Failure>,
    ) -> Result<(), Failure> {
        let header = ConfigAnswerHeader {
            node: self.node.to_string(),
            question,
            failure: answer.as_ref().err().map(Into::into),
            grant: None,
        };
        let json = answer.as_ref().map_or(Ok(Vec::new()), encode)?;
        Ok(self.upload(header, json).await?)
    }
}
