//! `kctl plugin new`: creates a minimal working plugin to start from.

use std::fs;
use std::path::{Path, PathBuf};

use kctl_client::CommandOutcome;
use kctl_client::output::{Printer, prefix_lines};
use kctl_lint::KongTarget;
use kctl_package::{Package, rock};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use serde::Serialize;

use crate::cli::NewArgs;

const HANDLER: &str = r#"local Handler = {
  -- When it runs among all plugins of a request: higher is earlier. Kong's own are between 2000000 and 1.
  PRIORITY = 870,
  VERSION = "0.1.0",
}

function Handler:header_filter(conf)
  kong.response.set_header(conf.header, Handler.VERSION)
end

return Handler
"#;

const SCHEMA: &str = r#"local typedefs = require "kong.db.schema.typedefs"

return {
  name = "NAME",
  fields = {
    { protocols = typedefs.protocols_http },
    { config = {
        type = "record",
        fields = {
          { header = typedefs.header_name { required = true, default = "X-NAME" } },
        },
    } },
  },
}
"#;

#[derive(Serialize)]
struct NewPluginOutput {
    plugin: String,
    directory: PathBuf,
    files: Vec<String>,
}

pub fn run(printer: &Printer, args: &NewArgs) -> CommandOutcome {
    let name = PluginName::parse(&args.name)?;
    KongTarget::default()
        .ensure_not_bundled(&name)
        .map_err(|e| e.hint("give the plugin another name"))?;
    let root = args
        .directory
        .clone()
        .unwrap_or_else(|| name.as_str().into());
    if root
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_some())
    {
        let message = format!("{} is not empty", root.display());
        return Err(Fault::new(Code::DIRECTORY_NOT_EMPTY, message)
            .hint("choose another with --directory")
            .into());
    }

    let contents_by_path = render_files(&name)?;
    for (path, text) in &contents_by_path {
        write_file(&root.join(path), text)?;
    }

    let output = NewPluginOutput {
        plugin: name.to_string(),
        directory: root,
        files: contents_by_path.into_iter().map(|(path, _)| path).collect(),
    };
    printer.print_value(&output, &output.plugin, || {
        let files = prefix_lines("  ", &output.files);
        let root = output.directory.display();
        format!(
            "✔ {} in {root}\n{files}try it: kctl plugin try {root}\n\
             on this machine's Kong: kctl plugin install {root} --local\n\
             on a cluster: kctl plugin install {root} --all-nodes\n",
            output.plugin
        )
    })
}

/// The path and the text of each file: the rockspec, the handler and the schema.
fn render_files(name: &PluginName) -> CommandOutcome<Vec<(String, String)>> {
    let sources = [
        ("handler.lua", HANDLER.to_owned()),
        ("schema.lua", SCHEMA.replace("NAME", name.as_str())),
    ];
    let files = sources
        .iter()
        .map(|(path, text)| ((*path).to_owned(), text.clone().into_bytes()))
        .collect();
    let package = Package::new(name.clone(), files)?;

    let mut contents_by_path = vec![(
        format!("{}.rockspec", rock::stem(&package)),
        rock::write_rockspec(&package),
    )];
    contents_by_path
        .extend(sources.map(|(path, text)| (format!("kong/plugins/{name}/{path}"), text)));
    Ok(contents_by_path)
}

fn write_file(path: &Path, text: &str) -> Result<(), Fault> {
    let write_error = |e: std::io::Error| {
        Fault::at_path(Code::NOT_WRITTEN, path, e).hint("choose another --directory")
    };
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).map_err(write_error)?;
    }
    fs::write(path, text).map_err(write_error)
}
