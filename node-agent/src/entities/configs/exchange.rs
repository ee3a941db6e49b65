//! Fetches plugin configurations from the leader and returns answers to its questions.

use async_trait::async_trait;
use kctl_kong_config::exchange::{Answer, ConfigSet, Question};
use kctl_shared::codec::pieces;
use kctl_shared::codes::Code;
use kctl_shared::configs::ConfigTask;
use kctl_shared::fault::Fault;
use kctl_shared::proto::agent::config_answer_message::Part;
use kctl_shared::proto::agent::{ConfigAnswerHeader, ConfigAnswerMessage, ConfigWork, EntityChunk};
use kctl_shared::spec::Failure;
use serde::de::DeserializeOwned;
use tonic::Streaming;

use crate::leader;
use crate::leader::LeaderClient;

#[async_trait]
pub trait Exchange: Send + Sync {
    /// The configurations that the task is about.
    async fn set(&self, task: &ConfigTask) -> Result<ConfigSet, Failure>;

    /// Asks the leader whether this node still has the task.
    ///
    /// # Errors
    /// `STALE_GRANT`.
    async fn confirm(&self, task: &ConfigTask) -> Result<(), Failure>;

    async fn question(&self, id: u64) -> Result<Question, Failure>;

    async fn answer(&self, question: u64, answer: Result<Answer, Failure>) -> Result<(), Failure>;
}

impl LeaderClient {
    fn work_on(&self, task: &ConfigTask) -> ConfigWork {
        ConfigWork {
            node: self.node.to_string(),
            grant: Some(task.grant.into()),
            ..ConfigWork::default()
        }
    }

    async fn open_configs(&self, work: ConfigWork) -> Result<Streaming<EntityChunk>, Fault> {
        let stream = self.client().await?.fetch_configs(work).await;
        Ok(stream.map_err(leader::fault)?.into_inner())
    }

    async fn fetch_configs<T: DeserializeOwned>(&self, work: ConfigWork) -> Result<T, Fault> {
        let mut stream = self.open_configs(work).await?;
        let mut bytes = Vec::new();
        while let Some(chunk) = stream.message().await.map_err(leader::fault)? {
            bytes.extend_from_slice(&chunk.data);
        }
        serde_json::from_slice(&bytes)
            .map_err(|e| Fault::new(Code::BAD_MESSAGE, format!("configurations: {e}")))
    }
}

#[async_trait]
impl Exchange for LeaderClient {
    async fn set(&self, task: &ConfigTask) -> Result<ConfigSet, Failure> {
        Ok(self.fetch_configs(self.work_on(task)).await?)
    }

    async fn confirm(&self, task: &ConfigTask) -> Result<(), Failure> {
        Ok(self
            .open_configs(ConfigWork {
                confirm: true,
                ..self.work_on(task)
            })
            .await
            .map(drop)?)
    }

    async fn question(&self, id: u64) -> Result<Question, Failure> {
        let work = ConfigWork {
            node: self.node.to_string(),
            grant: None,
            question: id,
            confirm: false,
        };
        Ok(self.fetch_configs(work).await?)
    }

    async fn answer(&self, question: u64, answer: Result<Answer, Failure>) -> Result<(), Failure> {
        let (failure, bytes) = match answer {
            Ok(answer) => {
                let bytes = serde_json::to_vec(&answer);
                (
                    None,
                    bytes.map_err(|e| Fault::new(Code::INTERNAL, e.to_string()))?,
                )
            }
            Err(why) => (Some((&why).into()), Vec::new()),
        };
        let header = ConfigAnswerHeader {
            node: self.node.to_string(),
            question,
            failure,
        };
        let bytes = bytes.into();
        let chunks = pieces(&bytes).map(|chunk| Part::Chunk(chunk.to_vec()));
        let parts: Vec<_> = std::iter::once(Part::Header(header))
            .chain(chunks)
            .collect();
        let messages = parts
            .into_iter()
            .map(|part| ConfigAnswerMessage { part: Some(part) });
        let sent = self
            .client()
            .await?
            .answer_configs(tokio_stream::iter(messages))
            .await;
        Ok(sent.map(drop).map_err(leader::fault)?)
    }
}
