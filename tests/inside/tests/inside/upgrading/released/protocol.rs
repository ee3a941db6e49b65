//! The gRPC protocol only grows: every released method and field keeps its name, number and type.
//! The names matter too, because the JSON of the REST API uses them.

use std::collections::BTreeSet;

use prost::Message as _;
use prost_types::{DescriptorProto, FileDescriptorSet};

use super::{RELEASES, ReleaseArchive};

/// The methods and messages that were deleted on purpose.
const DELETED: [&str; 7] = [
    "rpc kctl.v1.PluginService/History ",
    "rpc kctl.v1.PluginService/Undo ",
    "rpc kctl.v1.ConfigService/Undo ",
    "kctl.v1.HistoryRequest.",
    "kctl.v1.HistoryResponse.",
    "kctl.v1.RevisionView.",
    "kctl.v1.UndoConfigsRequest.",
];

/// One line for each method and field.
fn declarations(descriptors: &[u8]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let files = FileDescriptorSet::decode(descriptors).unwrap().file;
    for file in files
        .iter()
        .filter(|file| file.package().starts_with("kctl"))
    {
        for service in &file.service {
            lines.extend(service.method.iter().map(|method| {
                let input = (method.client_streaming(), method.input_type());
                let output = (method.server_streaming(), method.output_type());
                format!(
                    "rpc {}.{}/{} {input:?} {output:?}",
                    file.package(),
                    service.name(),
                    method.name()
                )
            }));
        }
        for message in &file.message_type {
            add_fields(file.package(), message, &mut lines);
        }
        assert!(file.enum_type.is_empty(), "list the values of enums too");
    }
    lines
}

fn add_fields(scope: &str, message: &DescriptorProto, lines: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", message.name());
    lines.extend(message.field.iter().map(|field| {
        let oneof = field
            .oneof_index
            .map(|index| message.oneof_decl[index as usize].name());
        format!(
            "{name}.{} = {}: {:?} {:?} {} {oneof:?}",
            field.name(),
            field.number(),
            field.label(),
            field.r#type(),
            field.type_name()
        )
    }));

    for nested in &message.nested_type {
        add_fields(&name, nested, lines);
    }
}

#[test]
fn the_protocol_only_grows() {
    let current = declarations(kctl_protocol::proto::DESCRIPTORS);
    for commit in RELEASES {
        let recorded = declarations(
            &std::fs::read(ReleaseArchive::unpack(commit).path("protocol.bin")).unwrap(),
        );
        // Guard against a comparison with nothing.
        assert!(recorded.len() > 400, "{}", recorded.len());
        let mut lost: Vec<_> = recorded.difference(&current).collect();
        lost.retain(|line| !DELETED.iter().any(|name| line.starts_with(name)));
        assert!(lost.is_empty(), "of {commit}: {lost:#?}");
    }
}
