//! Injects faults for tests: `KCTL_TEST_FAULT=<step>.<point>:<kill|error|power>` in the environment
//! of a debug build. A release build ignores the variable.
//!
//! A simulated power cut loses what was not synced: it truncates files written without a sync, and
//! undoes names created without a sync of their directory. Files of other programs are not
//! affected. For that, the writing code reports each change and each sync to this module, which
//! keeps an undo list.
//!
//! A `step` names a write, such as `gen.release`, and a `point` a moment in it, such as `before`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use parking_lot::Mutex;
use rustix::process::{Signal, getpid, kill_process};

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Kill,
    Error,
    PowerCut,
}

/// The fault that `KCTL_TEST_FAULT` asks for.
struct Plan {
    /// `<step>.<point>`.
    point: String,
    kind: Kind,
    /// What a power cut undoes, oldest first.
    unsynced: Vec<Undo>,
}

enum Undo {
    /// The content of a file is not synced, so a power cut loses its second half.
    Truncate(PathBuf),
    /// The name of a new file is not synced.
    Remove(PathBuf),
    /// The rename is not synced; `former` is the content that `to` had before.
    Rename {
        from: PathBuf,
        to: PathBuf,
        former: Option<Vec<u8>>,
    },
}

impl Undo {
    /// Whether a sync of `directory` makes this change durable.
    fn is_synced_with(&self, directory: &Path) -> bool {
        match self {
            Self::Truncate(_) => false,
            Self::Remove(path) | Self::Rename { to: path, .. } => path.parent() == Some(directory),
        }
    }

    /// The path of a written or created file, which has to follow a later rename.
    fn file_path(&mut self) -> Option<&mut PathBuf> {
        match self {
            Self::Truncate(path) | Self::Remove(path) => Some(path),
            Self::Rename { .. } => None,
        }
    }
}

static PLAN: LazyLock<Mutex<Option<Plan>>> = LazyLock::new(|| Mutex::new(read_plan()));
/// The file that logs every passed point, one per line.
static TRACE: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("KCTL_TEST_FAULT_TRACE").map(PathBuf::from));

fn read_plan() -> Option<Plan> {
    let text = std::env::var("KCTL_TEST_FAULT").ok()?;
    let (point, kind) = text.split_once(':')?;
    let kind = match kind {
        "kill" => Kind::Kill,
        "error" => Kind::Error,
        "power" => Kind::PowerCut,
        _ => return None,
    };
    Some(Plan {
        point: point.to_owned(),
        kind,
        unsynced: Vec::new(),
    })
}

/// Passes a named point. Injects the planned fault there: returns an error or kills the process.
///
/// # Errors
/// The planned fault, once.
pub fn fault_point(step: &'static str, point: &'static str) -> io::Result<()> {
    if !cfg!(debug_assertions) {
        return Ok(());
    }

    if let Some(trace) = &*TRACE {
        let file = File::options().append(true).create(true).open(trace);
        let _best_effort = file.and_then(|mut f| writeln!(f, "{step}.{point}"));
    }
    let mut plan = PLAN.lock();
    let is_reached = |plan: &mut Plan| plan.point == format!("{step}.{point}");
    let Some(fault) = plan.take_if(is_reached) else {
        return Ok(());
    };
    match fault.kind {
        Kind::Error => {
            return Err(io::Error::other(format!(
                "injected fault at {step}.{point}"
            )));
        }
        Kind::PowerCut => fault.unsynced.iter().rev().for_each(undo_change),
        Kind::Kill => {}
    }
    let _best_effort = kill_process(getpid(), Signal::KILL);
    // This thread must not write anything more until the signal takes effect.
    loop {
        std::thread::park();
    }
}

/// Undoes one change, as far as it still exists.
fn undo_change(undo: &Undo) {
    let _best_effort = match undo {
        Undo::Truncate(path) => File::options()
            .write(true)
            .open(path)
            .and_then(|f| f.set_len(f.metadata()?.len() / 2)),
        Undo::Remove(path) => match fs::symlink_metadata(path) {
            Ok(m) if m.is_dir() => fs::remove_dir_all(path),
            _ => fs::remove_file(path),
        },
        Undo::Rename { from, to, former } => fs::rename(to, from).and_then(|()| match former {
            Some(bytes) => fs::write(to, bytes),
            None => Ok(()),
        }),
    };
}

/// Changes the undo list, if a power cut is planned.
fn edit_undo_list(change: impl FnOnce(&mut Vec<Undo>)) {
    if !cfg!(debug_assertions) {
        return;
    }

    let mut plan = PLAN.lock();
    if let Some(plan) = plan.as_mut().filter(|p| p.kind == Kind::PowerCut) {
        change(&mut plan.unsynced);
    }
}

/// Reads a file that is about to be replaced, so that a power cut can restore it. Returns `None`
/// unless a power cut is planned.
pub fn read_before_replacing(path: &Path) -> Option<Vec<u8>> {
    let is_power_cut = |plan: &Plan| plan.kind == Kind::PowerCut;
    if cfg!(debug_assertions) && PLAN.lock().as_ref().is_some_and(is_power_cut) {
        fs::read(path).ok()
    } else {
        None
    }
}

pub fn record_creation(path: &Path) {
    edit_undo_list(|unsynced| unsynced.push(Undo::Remove(path.to_owned())));
}

pub fn record_write(path: &Path) {
    edit_undo_list(|unsynced| unsynced.push(Undo::Truncate(path.to_owned())));
}

/// Records that the file's content is durable now. Its name is not.
pub fn record_sync(path: &Path) {
    edit_undo_list(|unsynced| unsynced.retain(|u| !matches!(u, Undo::Truncate(p) if p == path)));
}

pub fn record_rename(from: &Path, to: &Path, former: Option<Vec<u8>>) {
    let undo = Undo::Rename {
        from: from.to_owned(),
        to: to.to_owned(),
        former,
    };
    edit_undo_list(|unsynced| unsynced.push(undo));
}

/// Records that the names in `directory` are durable now. The content of its files is not.
pub fn record_directory_sync(directory: &Path) {
    edit_undo_list(|unsynced| {
        let (now_durable, still_unsynced): (Vec<_>, Vec<_>) = std::mem::take(unsynced)
            .into_iter()
            .partition(|undo| undo.is_synced_with(directory));
        *unsynced = still_unsynced;
        for undo in now_durable {
            if let Undo::Rename { from, to, .. } = undo {
                follow_durable_rename(unsynced, &from, &to);
            }
        }
    });
}

/// Updates the undo list once a rename is durable. The name `from` no longer exists, and the
/// unsynced files below it are now below `to`.
fn follow_durable_rename(unsynced: &mut Vec<Undo>, from: &Path, to: &Path) {
    unsynced.retain(|undo| !matches!(undo, Undo::Remove(path) if path.as_path() == from));
    for path in unsynced.iter_mut().filter_map(Undo::file_path) {
        // Joining an empty path would add a slash, and a file cannot be opened by such a name.
        if path == from {
            to.clone_into(path);
        } else if let Ok(relative_path) = path.strip_prefix(from) {
            *path = to.join(relative_path);
        }
    }
}
