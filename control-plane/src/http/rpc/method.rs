//! The methods of `kctl.v1`, and the rules that give each its form in HTTP. The transcoder from
//! JSON to gRPC and the OpenAPI document share them.

use std::sync::LazyLock;

use kctl_protocol::proto::DESCRIPTORS;
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};

use crate::access::table::{self, AccessRule};

pub const PACKAGE: &str = "kctl.v1";

pub const JSON: &str = "application/json";
pub const JSON_LINES: &str = "application/x-ndjson";
pub const BYTES: &str = "application/octet-stream";

pub static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(DESCRIPTORS).expect("the build has checked the descriptors")
});

#[derive(Clone, Debug)]
pub struct RpcMethod {
    pub descriptor: MethodDescriptor,
    pub rule: &'static AccessRule,
}

/// The body of a successful answer.
#[derive(Debug)]
pub enum RpcOutput {
    /// One message.
    Json,
    /// A stream of messages, one a line.
    JsonLines,
    /// The content of this field, from a stream of messages that have no other.
    Bytes(FieldDescriptor),
}

/// The methods that have a row in the access table. Any other method gets no route.
pub fn all() -> Vec<RpcMethod> {
    let mut methods = Vec::new();
    for service in POOL
        .services()
        .filter(|service| service.package_name() == PACKAGE)
    {
        methods.extend(service.methods().filter_map(|descriptor| {
            let rule = table::find(&format!("{}/{}", service.full_name(), descriptor.name()))?;
            Some(RpcMethod { descriptor, rule })
        }));
    }
    methods
}

/// The type of the requests to a path of gRPC; `None` outside the public API.
pub fn find_input(path: &str) -> Option<MessageDescriptor> {
    let (service, name) = path.trim_start_matches('/').split_once('/')?;
    let service = POOL.get_service_by_name(service)?;
    let method = service.methods().find(|method| method.name() == name)?;
    (service.package_name() == PACKAGE).then(|| method.input())
}

impl RpcMethod {
    pub fn path(&self) -> String {
        format!(
            "/api/v1/{}/{}",
            self.descriptor.parent_service().name(),
            self.descriptor.name()
        )
    }

    /// The field that a body other than JSON fills: the first one of the request, if it holds
    /// bytes.
    pub fn file_field(&self) -> Option<FieldDescriptor> {
        if self.descriptor.is_client_streaming() {
            return None;
        }
        leading_bytes(&self.descriptor.input())
    }

    /// The fields that the query may set: the strings beside a file. Other requests have all fields
    /// in the body.
    pub fn query_fields(&self) -> Vec<FieldDescriptor> {
        if self.file_field().is_none() {
            return Vec::new();
        }
        self.descriptor
            .input()
            .fields()
            .filter(|field| field.kind() == Kind::String && !field.is_list())
            .collect()
    }

    /// The path of fields to `request_id`, which is in the request itself or in a nested message.
    pub fn request_id_path(&self) -> Option<Vec<FieldDescriptor>> {
        let input = self.descriptor.input();
        if let Some(id) = input.get_field_by_name("request_id") {
            return Some(vec![id]);
        }
        input
            .fields()
            .filter(|field| !field.is_list())
            .find_map(|field| {
                let id = field.kind().as_message()?.get_field_by_name("request_id")?;
                Some(vec![field, id])
            })
    }

    pub fn output(&self) -> RpcOutput {
        if !self.descriptor.is_server_streaming() {
            return RpcOutput::Json;
        }
        let message = self.descriptor.output();
        match leading_bytes(&message) {
            Some(field) if message.fields().len() == 1 => RpcOutput::Bytes(field),
            _ => RpcOutput::JsonLines,
        }
    }
}

fn leading_bytes(message: &MessageDescriptor) -> Option<FieldDescriptor> {
    message
        .fields()
        .next()
        .filter(|field| field.kind() == Kind::Bytes && !field.is_list())
}
