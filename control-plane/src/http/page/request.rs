//! The extractor that every dashboard page gets: the viewer, the path and query, the newest status
//! view, and gRPC clients that act with the viewer's credentials.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Query, RawPathParams};
use axum::http::Uri;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use kctl_net::network::MAX_MESSAGE;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::change_service_client::ChangeServiceClient;
use kctl_protocol::proto::v1::config_service_client::ConfigServiceClient;
use kctl_protocol::proto::v1::group_service_client::GroupServiceClient;
use kctl_protocol::proto::v1::node_service_client::NodeServiceClient;
use kctl_protocol::proto::v1::operation_service_client::OperationServiceClient;
use kctl_protocol::proto::v1::plugin_service_client::PluginServiceClient;
use kctl_protocol::proto::v1::{OperationView, StatusView};
use serde::Deserialize;
use tokio::time::Instant;
use tonic::Status;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use super::link;
use crate::access::Caller;
use crate::http::state::{ConfiguredPlugin, HandlerState, MemberReads};
use crate::http::viewer::{Credentials, Viewer};

/// A page waits this long for a part that comes from the leader or from Kong, and then shows the
/// rest.
const TIMEOUT: Duration = Duration::from_secs(4);
/// A live page asks for such a part again after this time.
const MAX_AGE: Duration = Duration::from_secs(30);

pub(in crate::http) struct PageRequest {
    pub(in crate::http) shared: Arc<HandlerState>,
    pub(in crate::http) view: Arc<StatusView>,
    pub(super) viewer: Viewer,
    pub(super) caller: Option<Caller>,
    pub(super) uri: Uri,
    /// The id or name in the path.
    pub(super) name: String,
    /// The action in the path, such as `abort`.
    pub(super) verb: String,
    pub(super) query: Parameters,
}

/// The query parameters of all pages. A form sends an empty field for a filter that is not used.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Parameters {
    /// Set to get the page as a stream of updates.
    pub live: Option<String>,
    pub page: String,
    pub name: String,
    pub state: String,
    pub group: String,
    /// The undo of a change takes several, with commas between them.
    pub plugin: String,
    pub version: String,
    pub code: String,
    pub node: String,
    /// The number of a change.
    pub change: String,
    /// A part of an audit record's author.
    pub who: String,
    /// `people` hides the audit records of machines; `all` shows them.
    pub by: String,
    /// The digest of the older release in a diff.
    pub from: String,
    /// The digest of the newer release in a diff.
    pub to: String,
}

impl FromRequestParts<Arc<HandlerState>> for PageRequest {
    type Rejection = Response;

    async fn from_request_parts(
        parts: &mut Parts,
        shared: &Arc<HandlerState>,
    ) -> Result<Self, Response> {
        let path = RawPathParams::from_request_parts(parts, shared)
            .await
            .map_err(IntoResponse::into_response)?;
        let Query(query) = Query::try_from_uri(&parts.uri).map_err(IntoResponse::into_response)?;
        // A route's first path parameter is the name, and its second the verb. Both are optional.
        let mut segments = path.iter().map(|(_, value)| value.to_owned());
        Ok(Self {
            shared: shared.clone(),
            view: shared.state.views.borrow().clone(),
            viewer: parts
                .extensions
                .get::<Viewer>()
                .cloned()
                .unwrap_or_default(),
            caller: parts.extensions.get::<Caller>().cloned(),
            uri: parts.uri.clone(),
            name: segments.next().unwrap_or_default(),
            verb: segments.next().unwrap_or_default(),
            query,
        })
    }
}

type Connection = InterceptedService<Routes, Credentials>;

/// Defines the methods that return a client of the member's own gRPC API, which acts for the
/// viewer.
macro_rules! clients {
    ($($name:ident: $client:ident),+) => { $(
        pub(super) fn $name(&self) -> $client<Connection> {
            let credentials = self.viewer.credentials.clone();
            $client::with_interceptor(self.shared.state.grpc.clone(), credentials)
                .max_decoding_message_size(MAX_MESSAGE)
        }
    )+ };
}

impl PageRequest {
    clients!(
        plugin_client: PluginServiceClient,
        operation_client: OperationServiceClient,
        node_client: NodeServiceClient,
        group_client: GroupServiceClient,
        change_client: ChangeServiceClient,
        config_client: ConfigServiceClient
    );

    /// This member's local state.
    pub(super) fn reads(&self) -> &dyn MemberReads {
        &*self.shared.state.reads
    }

    /// The plugins that kctl configures in the groups that the viewer may read.
    pub(super) fn configured_plugins(&self) -> Vec<ConfiguredPlugin> {
        let mut plugins = self.reads().configured_plugins();
        plugins.retain(|plugin| self.viewer.may_read(&plugin.group));
        plugins
    }

    /// The address of the differences between two releases, if they differ and both are kept.
    pub(super) fn link_diff(
        &self,
        name: &str,
        group: &str,
        from: &str,
        to: &str,
    ) -> Option<String> {
        let are_kept = self.reads().has_release(from) && self.reads().has_release(to);
        if are_kept {
            link::diff(name, group, from, to)
        } else {
            None
        }
    }

    pub(super) fn running_operations(&self) -> impl Iterator<Item = &OperationView> {
        self.view.running_operations()
    }

    /// All kept operations, newest first, without their nodes.
    pub(super) fn operation_outlines(&self) -> Vec<OperationView> {
        let of_any_node = None;
        self.reads().operation_outlines(usize::MAX, of_any_node)
    }
}

/// Whether `value` passes a filter. An empty filter is an unused form field, and passes all values.
pub(super) fn matches_filter(filter: &str, value: &str) -> bool {
    filter.is_empty() || filter == value
}

/// The message or the fault of a gRPC call.
pub(super) fn into_message<T>(response: Result<tonic::Response<T>, Status>) -> Result<T, Fault> {
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| Fault::from_status(&status).0)
}

/// An answer that is too expensive to ask for after every change of the cluster.
#[derive(Debug)]
pub(super) struct Cached<K, T>(Option<CacheEntry<K, T>>);

#[derive(Debug)]
struct CacheEntry<K, T> {
    key: K,
    fetched_at: Instant,
    result: Result<T, Fault>,
}

impl<K, T> Default for Cached<K, T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<K: PartialEq, T> Cached<K, T> {
    /// Makes the call, unless there is a recent answer for the same `key`.
    pub async fn get(
        &mut self,
        key: K,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> &Result<T, Fault> {
        let entry = match self.0.take() {
            Some(entry) if entry.key == key && entry.fetched_at.elapsed() < MAX_AGE => entry,
            _ => {
                let result = match tokio::time::timeout(TIMEOUT, call).await {
                    Ok(response) => into_message(response),
                    Err(_) => Err(Fault::new(
                        Code::UNREACHABLE,
                        format!("no answer within {} s", TIMEOUT.as_secs()),
                    )),
                };
                CacheEntry {
                    key,
                    fetched_at: Instant::now(),
                    result,
                }
            }
        };
        &self.0.insert(entry).result
    }
}
