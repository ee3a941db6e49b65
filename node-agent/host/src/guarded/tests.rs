//! Tests that guarded file access resolves paths like the kernel, and cannot be redirected.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use proptest::prelude::*;
use rustix::fs::Mode;

use super::*;

/// A path of up to three names. `a` and `b` are directories, `one` and `two` are links.
fn relative_path() -> impl Strategy<Value = PathBuf> {
    let name = prop::sample::select(&["a", "b", "one", "two", "file", ".."][..]);
    prop::collection::vec(name, 1..4).prop_map(PathBuf::from_iter)
}

proptest! {
    #[test]
    fn a_walk_resolves_links_like_the_kernel(
        relative_target in relative_path(),
        absolute_target in relative_path(),
        path in relative_path(),
    ) {
        let root = tempfile::tempdir().unwrap();
        let start = root.path().join("a/a/a");
        fs::create_dir_all(start.join("a/b")).unwrap();
        fs::write(start.join("file"), "").unwrap();
        symlink(relative_target, start.join("one")).unwrap();
        symlink(start.join(absolute_target), start.join("two")).unwrap();

        let path = start.join(path);
        let place = GuardedPath::resolve(&path).ok().filter(|place| place.metadata().is_ok());
        prop_assert_eq!(place.map(|place| place.real_path()), fs::canonicalize(&path).ok());
    }
}

#[test]
fn a_place_stays_in_its_directory_after_a_swap() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    for directory in ["own", "other"] {
        fs::create_dir(path(directory)).unwrap();
        fs::write(path(directory).join("file"), directory).unwrap();
    }
    let place = GuardedPath::resolve(&path("own/file")).unwrap();

    // The directory is replaced by a link. The place still reads the original file.
    fs::rename(path("own"), path("aside")).unwrap();
    symlink("other", path("own")).unwrap();
    assert_eq!(read_all(&place.open().unwrap()).unwrap(), b"own");

    // The file is replaced by a link. The place does not follow it.
    place.remove().unwrap();
    symlink("../other/file", path("aside/file")).unwrap();
    assert!(place.open().is_err());
    assert!(place.make_readable().is_err());
    assert_eq!(read(path("other/file")).unwrap(), b"other");
}

#[test]
fn a_pipe_is_not_opened() {
    let root = tempfile::tempdir().unwrap();
    let pipe = root.path().join("pipe");
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, Mode::RWXU).unwrap();
    assert_eq!(read(&pipe).unwrap_err().kind(), io::ErrorKind::InvalidInput);
}
