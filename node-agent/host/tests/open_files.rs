//! Durable writes under a low limit on open files. The limit applies to a whole process, so this
//! test has its own executable.

use kctl_host::durable::{make_directories, sync_directories, write_all_new};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[test]
fn more_files_are_written_than_the_process_may_open() {
    let limit = Rlimit {
        current: Some(200),
        ..getrlimit(Resource::Nofile)
    };
    setrlimit(Resource::Nofile, limit).unwrap();
    let root = tempfile::tempdir().unwrap();
    let directories = Vec::from_iter((0..250).map(|number| root.path().join(number.to_string())));
    let mut files = Vec::new();
    for directory in &directories {
        make_directories(directory).unwrap();
        files.push((directory.join("init.lua"), b"return 1".as_slice()));
    }

    write_all_new("store.file", &files, 0o644).unwrap();
    sync_directories(&directories).unwrap();

    assert!(files.iter().all(|(path, _)| path.is_file()));
}
