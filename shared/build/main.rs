//! Generates Rust from the protobuf files and from the catalogue of codes.
//!
//! protox compiles the protobuf files, so the build needs no protoc.

mod codes;
mod native_async;

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message as _;

/// The fields that JSON shows as RFC 3339 times, in whichever message they occur.
const TIMESTAMP_FIELDS: &[&str] = &[
    "created_at",
    "finished_at",
    "started_at",
    "since",
    "last_seen",
    "installed_at",
    "opens_at",
    "expires_at",
    "certificate_expires_at",
];

fn main() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("../proto");
    let files = [
        "kctl/v1/views.proto",
        "kctl/v1/services.proto",
        "kctl/v1/configs.proto",
        "kctl/v1/auth.proto",
        "kctl/agent/v1/agent.proto",
        "kctl/raft/v1/raft.proto",
    ];
    println!("cargo:rerun-if-changed={}", root.display());
    let descriptors = protox::compile(files, [&root])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    // `proto::METHODS` includes this list.
    let mut methods = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                methods.push(format!(
                    "{}.{}/{}",
                    file.package(),
                    service.name(),
                    method.name()
                ));
            }
        }
    }
    fs::write(out.join("methods.rs"), format!("{methods:?}"))?;

    configure_generator().compile_fds(descriptors)?;
    for generated in ["kctl.v1.rs", "kctl.agent.v1.rs", "kctl.raft.v1.rs"] {
        native_async::rewrite_file(&out.join(generated))?;
    }

    fs::write(out.join("codes.rs"), codes::generate()?)?;
    Ok(())
}

/// Adds serde to the public messages, because they are the JSON output too: snake_case names,
/// numbers as numbers, RFC 3339 times.
fn configure_generator() -> tonic_prost_build::Builder {
    let mut config = tonic_prost_build::configure()
        .build_transport(true)
        .codec_path("crate::codec::SmallBufferCodec")
        .type_attribute(
            ".kctl.v1",
            "#[derive(serde::Serialize, serde::Deserialize)]",
        )
        .btree_map(".kctl.v1.NodeView.kong_rocks")
        .field_attribute(
            ".kctl.v1.NodeView.kong_rocks",
            "#[serde(default, skip_serializing_if = \"std::collections::BTreeMap::is_empty\")]",
        )
        .field_attribute(
            ".kctl.v1.NodeView.kong_modules",
            "#[serde(default, skip_serializing_if = \"Vec::is_empty\")]",
        );
    for field in [
        ".kctl.v1.NodeView.architecture",
        ".kctl.v1.NodeView.plugins_setting",
        ".kctl.v1.NodeView.plugins_origin",
        ".kctl.v1.StepView.checked",
    ] {
        config = config.field_attribute(
            field,
            "#[serde(default, skip_serializing_if = \"String::is_empty\")]",
        );
    }
    for field in [
        ".kctl.v1.Condition.facts",
        ".kctl.v1.FoundPluginView.server",
        ".kctl.v1.NodePluginView.facts",
    ] {
        config = config.field_attribute(
            field,
            "#[serde(default, skip_serializing_if = \"Option::is_none\")]",
        );
    }
    // Older members' JSON lacks these.
    for field in [
        ".kctl.v1.NodeView.disks",
        ".kctl.v1.ReleaseView.size",
        ".kctl.v1.RevisionView.pruned",
    ] {
        config = config.field_attribute(field, "#[serde(default)]");
    }
    // The status has one of these for each plugin on each node, and few have facts.
    config = config.boxed(".kctl.v1.NodePluginView.facts");
    for field in TIMESTAMP_FIELDS {
        config =
            config.field_attribute(field, "#[serde(with = \"crate::time::rfc3339\", default)]");
    }
    config
}
