//! Builds plugins for uploads and imports: valid ones, and ones with extreme files.

use std::io::Write as _;

use kctl_package::{LoadOptions, Package};
use kctl_tests::plugins::SCHEMA;
use kctl_tests::random::SeededRng;

use super::texts::{PLUGIN, build_odd_text, nest, pick_depth};

/// A tar, tar.gz or zip with a new version of a plugin.
pub fn build_archive(rng: &mut SeededRng, is_extreme: bool) -> Vec<u8> {
    let mut files = list_files(rng);
    if is_extreme {
        let file = build_extreme_file(rng, &files[0].0);
        files.retain(|(path, _)| *path != file.0);
        files.push(file);
    }
    let mut archive = match rng.below(3) {
        0 => write_tar(&files),
        1 => {
            let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            gzip.write_all(&write_tar(&files)).unwrap();
            gzip.finish().unwrap()
        }
        _ => write_zip(&files),
    };
    if is_extreme && rng.below(4) == 0 {
        corrupt(rng, &mut archive);
    }
    archive
}

pub fn build_package(rng: &mut SeededRng) -> Package {
    let archive = write_tar(&list_files(rng));
    let imported = kctl_package::import(&archive, "", &LoadOptions::default());
    imported.unwrap().package
}

/// Cuts the bytes off, or overwrites one of them.
pub fn corrupt(rng: &mut SeededRng, bytes: &mut Vec<u8>) {
    let position = rng.below(bytes.len() as u64 + 1) as usize;
    match bytes.get_mut(position) {
        Some(byte) if rng.below(4) > 0 => *byte = *rng.pick(&[0, 1, b'7', 0x7f, 0x80, 0xff]),
        _ => bytes.truncate(position),
    }
}

/// The path and content of each file, the handler first.
fn list_files(rng: &mut SeededRng) -> Vec<(String, String)> {
    let name = rng.pick(&[PLUGIN, "other"]);
    let handler = format!(
        "return {{ PRIORITY = 801, VERSION = \"2.0.{}\" }}",
        rng.below(1_000)
    );
    vec![
        (format!("kong/plugins/{name}/handler.lua"), handler),
        (
            format!("kong/plugins/{name}/schema.lua"),
            SCHEMA.replace("NAME", name),
        ),
    ]
}

fn build_extreme_file(rng: &mut SeededRng, handler: &str) -> (String, String) {
    let beside_handler = |name: &str| handler.replace("handler.lua", name);
    let depth = pick_depth(rng);
    let (open, close) = *rng.pick(&[
        ("(", ")"),
        ("{", "}"),
        ("{a=", "}"),
        ("[", "]"),
        ("not ", ""),
        ("'a' .. ", ""),
        ("a.", ""),
        ("f(", ")"),
        ("function() return ", " end"),
    ]);
    let expression = nest(open, "a", close, depth);
    match rng.below(8) {
        0 => (
            handler.into(),
            format!("return {{ PRIORITY = 1, VERSION = {expression} }}"),
        ),
        1 => (beside_handler("schema.lua"), format!("return {expression}")),
        2 => (
            beside_handler("migrations/init.lua"),
            format!("return {expression}"),
        ),
        3 => (
            "a-1.0-1.rockspec".into(),
            format!("package = 'a'\nbuild = {expression}"),
        ),
        4 => (
            "rock_manifest".into(),
            format!("rock_manifest = {expression}"),
        ),
        5 => (beside_handler("kctl.toml"), format!("a = {expression}")),
        6 => (
            beside_handler(&("a/".repeat(depth.min(3_000)) + "a.lua")),
            String::new(),
        ),
        _ => (beside_handler("a.lua"), build_odd_text(rng).repeat(5)),
    }
}

fn write_tar(files: &[(String, String)]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (path, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        tar.append_data(&mut header, path, text.as_bytes()).unwrap();
    }
    tar.into_inner().unwrap()
}

fn write_zip(files: &[(String, String)]) -> Vec<u8> {
    let mut zip = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
    for (path, text) in files {
        let options = zip::write::SimpleFileOptions::default();
        zip.start_file(path, options).unwrap();
        zip.write_all(text.as_bytes()).unwrap();
    }
    zip.finish().unwrap().into_inner()
}
