//! Recognises, reads and writes the files of `kctl plugin try --save`. Each holds a [`Behaviour`]:
//! requests and their results, as YAML.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use kctl_client::output::replace_controls;
use kctl_client::{CommandOutcome, file};
use kctl_protocol::codes::Code;
use kctl_protocol::encoding;
use kctl_protocol::fault::Fault;
use kctl_rehearsal::behaviour::format::{Behaviour, VERSION};
use kctl_rehearsal::behaviour::{FileError, is_behaviour_file};

const OPTION: &str = "--save";
/// A file for fifty routes has about half a MiB.
const MAX_MIB: usize = 32;
const MAX_BYTES: usize = MAX_MIB << 20;
/// Enough for the line with the version, after some comments.
const HEAD_BYTES: u64 = 8 << 10;
/// These always mean a saved file, even a missing one, which would otherwise be taken for the name
/// of a rock.
const SAVED_FILE_EXTENSIONS: [&str; 5] = ["yaml", "yml", "json", "snap", "txt"];
/// The text files that can stand for a release.
const SOURCE_EXTENSIONS: [&str; 4] = ["rockspec", "lua", "go", "mod"];
const RENEW_HINT: &str = "restore it, or write a new file: kctl plugin try … --save FILE";

/// Whether the argument of `--against` means a saved file, rather than a release. Any text file
/// that cannot be a release counts, so that [`read`] can say what is wrong with it.
pub fn names_saved_file(path: &Path) -> bool {
    let extension = path.extension().and_then(OsStr::to_str).unwrap_or_default();
    if path.is_dir() || path.to_string_lossy().contains("://") {
        return false;
    }
    if SAVED_FILE_EXTENSIONS.contains(&extension) {
        return true;
    }
    if path.is_file()
        && let Ok(head) = read_head(path)
    {
        // Archives and executables have zero bytes.
        let may_be_release = head.contains('\0') || SOURCE_EXTENSIONS.contains(&extension);
        return is_behaviour_file(&head) || !may_be_release;
    }
    false
}

pub fn read(path: &Path) -> Result<Behaviour, Fault> {
    let name = path.display();
    let invalid = |problem: &str| {
        Fault::new(Code::BEHAVIOUR_FILE_INVALID, format!("{name} {problem}")).hint(RENEW_HINT)
    };
    let bytes = kctl_net::file::read(path, MAX_BYTES as u64).map_err(|error| {
        if error.kind() == io::ErrorKind::FileTooLarge {
            return invalid(&format!("is larger than {MAX_MIB} MiB"));
        }
        Fault::new(
            Code::SOURCE_UNREADABLE,
            format!("cannot read {name}: {error}"),
        )
        .hint(format!("to write it: kctl plugin try … --save {name}"))
    })?;
    let text =
        encoding::decode(&bytes).map_err(|error| invalid(&format!("cannot be read: {error}")))?;
    Behaviour::parse(&text).map_err(|error| match error {
        FileError::OtherKind => invalid("is neither a release nor a file of --save"),
        FileError::Damaged(reason) => {
            invalid(&format!("is damaged: {}", replace_controls(&reason)))
        }
        FileError::NewerVersion(version) => {
            let problem = format!("has format {version}, and this kctl reads format {VERSION}");
            invalid(&problem).hint("upgrade kctl, or write the file again with --save")
        }
    })
}

/// Fails if `--save` could not write `path`, or would destroy a file of another kind.
pub fn check_target(path: &Path) -> CommandOutcome {
    let is_replaceable = |head: String| head.is_empty() || is_behaviour_file(&head);
    if path.is_dir() || (path.is_file() && !read_head(path).is_ok_and(is_replaceable)) {
        let message = format!("{} exists, and is not a file of --save", path.display());
        return Err(Fault::new(Code::NOT_WRITTEN, message)
            .hint("choose another name with --save")
            .into());
    }
    file::ensure_writable(path, OPTION)
}

pub fn write(path: &Path, behaviour: &Behaviour) -> CommandOutcome {
    let text = behaviour
        .to_yaml()
        .map_err(|error| Fault::new(Code::INTERNAL, error.to_string()))?;
    if text.len() > MAX_BYTES {
        let message = format!("{} would be larger than {MAX_MIB} MiB", path.display());
        return Err(Fault::new(Code::NOT_WRITTEN, message)
            .hint("use a smaller --probe-body, or fewer routes")
            .into());
    }
    // `read` would reject a file whose requests take far more memory than its text.
    if behaviour.grows_too_much(text.len()) {
        let message = format!("the requests for {} are too large", path.display());
        return Err(Fault::new(Code::NOT_WRITTEN, message)
            .hint("use a smaller --probe-body, or fewer routes")
            .into());
    }
    // The command has checked this at its start, but with `--watch` that may be hours ago.
    check_target(path)?;
    file::write(path, text.as_bytes(), OPTION)
}

fn read_head(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(HEAD_BYTES).read_to_end(&mut bytes)?;
    Ok(encoding::decode_lossy(&bytes).into_owned())
}
