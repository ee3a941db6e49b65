//! The public gRPC API of the latest release still works, except for what CHANGELOG.md names. Each
//! method and field keeps its name too, because the JSON of the REST API uses it.

use std::collections::BTreeSet;

use prost::Message as _;
use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};

use super::ReleaseArchive;
use super::local::V0_6;

const CHANGELOG: &str = include_str!("../../../../../../CHANGELOG.md");

/// Each method as `Service/Method` and each field as `Message.field`, with its signature.
type Declarations = BTreeSet<(String, String)>;

/// Leaves out the messages in `skipped`.
fn list_declarations(files: &[FileDescriptorProto], skipped: &BTreeSet<&str>) -> Declarations {
    let mut declarations = Declarations::new();
    for file in files {
        for service in &file.service {
            declarations.extend(service.method.iter().map(|method| {
                let input = (method.client_streaming(), method.input_type());
                let output = (method.server_streaming(), method.output_type());
                let name = format!("{}/{}", service.name(), method.name());
                (name, format!("{input:?} {output:?}"))
            }));
        }
        for message in &file.message_type {
            if !skipped.contains(message.name()) {
                add_fields(message, &mut declarations);
            }
        }
        assert!(file.enum_type.is_empty(), "list the values of enums too");
    }
    declarations
}

fn add_fields(message: &DescriptorProto, declarations: &mut Declarations) {
    declarations.extend(message.field.iter().map(|field| {
        let oneof = field
            .oneof_index
            .map(|index| message.oneof_decl[index as usize].name());
        let signature = (
            field.number(),
            field.label(),
            field.r#type(),
            field.type_name(),
            oneof,
        );
        let name = format!("{}.{}", message.name(), field.name());
        (name, format!("{signature:?}"))
    }));
    for nested in &message.nested_type {
        add_fields(nested, declarations);
    }
}

fn decode_public_files(descriptors: &[u8]) -> Vec<FileDescriptorProto> {
    let mut files = FileDescriptorSet::decode(descriptors).unwrap().file;
    files.retain(|file| file.package() == "kctl.v1");
    files
}

fn list_messages(files: &[FileDescriptorProto]) -> BTreeSet<&str> {
    let messages = files.iter().flat_map(|file| &file.message_type);
    messages.map(DescriptorProto::name).collect()
}

#[test]
fn the_changelog_names_each_method_and_field_that_went() {
    let recorded = std::fs::read(ReleaseArchive::unpack(V0_6).path("protocol.bin")).unwrap();
    let recorded = decode_public_files(&recorded);
    let current = decode_public_files(kctl_protocol::proto::DESCRIPTORS);

    // A message goes with the last method or field that has it, and the changelog names that one.
    let gone_messages = &list_messages(&recorded) - &list_messages(&current);
    let recorded = list_declarations(&recorded, &gone_messages);
    // Guard against a comparison with nothing.
    assert!(recorded.len() > 400, "{}", recorded.len());

    let mut lost = &recorded - &list_declarations(&current, &gone_messages);
    lost.retain(|(name, _)| !CHANGELOG.contains(&format!("`{name}`")));
    assert!(lost.is_empty(), "{lost:#?}");
}
