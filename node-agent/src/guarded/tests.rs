use std::fs;
use std::os::unix::fs::symlink;

use proptest::prelude::*;

use super::*;

fn relative_path() -> impl Strategy<Value = PathBuf> {
    let name = prop::sample::select(&["a", "b", "one", "two", "file", ".."][..]);
    prop::collection::vec(name, 1..4).prop_map(PathBuf::from_iter)
}

proptest! {
    #[test]
    fn a_walk_ends_where_the_kernel_ends(one in relative_path(), two in relative_path(), path in relative_path()) {
        let root = tempfile::tempdir().unwrap();
        let start = root.path().join("a/a/a");
        fs::create_dir_all(start.join("a/b")).unwrap();
        fs::write(start.join("file"), "").unwrap();
        symlink(one, start.join("one")).unwrap();
        symlink(start.join(two), start.join("two")).unwrap();

        let path = start.join(path);
        let place = Place::of(&path).ok().filter(|place| place.metadata().is_ok());
        prop_assert_eq!(place.map(|place| place.real_path()), fs::canonicalize(&path).ok());
    }
}

#[test]
fn a_place_stays_in_its_directory_after_a_swap() {
    let root = tempfile::tempdir().unwrap();
    let at = |name: &str| root.path().join(name);
    for directory in ["own", "other"] {
        fs::create_dir(at(directory)).unwrap();
        fs::write(at(directory).join("file"), directory).unwrap();
    }
    let place = Place::of(&at("own/file")).unwrap();

    fs::rename(at("own"), at("aside")).unwrap();
    symlink("other", at("own")).unwrap();
    assert_eq!(read_all(&place.open().unwrap()).unwrap(), b"own");

    place.remove().unwrap();
    symlink("../other/file", at("aside/file")).unwrap();
    assert!(place.open().is_err());
    assert!(place.make_readable().is_err());
    assert_eq!(read(at("other/file")).unwrap(), b"other");
}

#[test]
fn a_pipe_is_not_opened() {
    let root = tempfile::tempdir().unwrap();
    let pipe = root.path().join("pipe");
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, Mode::RWXU).unwrap();
    assert_eq!(read(&pipe).unwrap_err().kind(), io::ErrorKind::InvalidInput);
}
