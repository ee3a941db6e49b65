//! Compiles the protobuf files with protox, so that no protoc is needed on the machine, and the catalogue of codes.

mod codes;

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message as _;

const TIMES: &[&str] = &[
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
    let set = protox::compile(files, [&root])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), set.encode_to_vec())?;
    let methods = set.file.iter().flat_map(|file| {
        let services = file.service.iter();
        services.flat_map(|s| {
            s.method
                .iter()
                .map(|m| format!("{}.{}/{}", file.package(), s.name(), m.name()))
        })
    });
    fs::write(
        out.join("methods.rs"),
        format!("{:?}", methods.collect::<Vec<_>>()),
    )?;
    // The public messages are the JSON shape too: snake_case names, numbers as numbers, RFC 3339 times.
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
        ".kctl.v1.NodeView.plugins_setting",
        ".kctl.v1.NodeView.plugins_origin",
    ] {
        config = config.field_attribute(
            field,
            "#[serde(default, skip_serializing_if = \"String::is_empty\")]",
        );
    }
    for field in TIMES {
        config =
            config.field_attribute(field, "#[serde(with = \"crate::time::rfc3339\", default)]");
    }
    config.compile_fds(set)?;

    fs::write(out.join("codes.rs"), codes::generate()?)?;
    Ok(())
}
