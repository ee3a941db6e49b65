//! Reads the environment variables of other processes.

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;

use procfs::process::Process;

const WORD_BYTES: usize = size_of::<usize>();
/// The kernel's limit for one variable.
const MAX_VARIABLE_BYTES: u64 = 128 << 10;
const READ_BUFFER_BYTES: usize = 256;

/// Environment of a process's parent, if the parent still runs and the agent may read it.
pub fn parent_environment(pid: i32) -> Vec<(String, String)> {
    let parent = super::read_stat(pid).and_then(|stat| Process::new(stat.ppid).ok());
    let environment = parent.and_then(|parent| parent.environ().ok());
    utf8_variables(environment.unwrap_or_default()).collect()
}

/// The variables that a master was started with; `None` if the agent may not read its memory.
///
/// nginx overwrites what `/proc/PID/environ` shows with its title. But it first copies the
/// variables, and points the list on its stack to the copies. The stack begins with these words:
///
/// ```text
/// argc, argv[0], …, argv[argc - 1], NULL, envp[0], …, NULL
/// ```
pub fn start_variables(pid: i32) -> Option<Vec<(String, String)>> {
    let process = Process::new(pid).ok()?;
    let memory = process.mem().ok()?;
    let stack = process.stat().ok()?.startstack;

    let argc = read_word(&memory, stack, 0)?;
    // Skip `argc` itself, the arguments and their NULL.
    let first_envp = argc.checked_add(2)?;
    let variables = (first_envp..)
        .map_while(|index| read_word(&memory, stack, index))
        .take_while(|address| *address != 0)
        .filter_map(|address| read_variable(&memory, address));
    Some(variables.collect())
}

fn read_word(memory: &File, stack: u64, index: u64) -> Option<u64> {
    let address = stack.checked_add(index.checked_mul(WORD_BYTES as u64)?)?;
    let mut bytes = [0; WORD_BYTES];
    memory.read_exact_at(&mut bytes, address).ok()?;
    Some(usize::from_ne_bytes(bytes) as u64)
}

/// Reads the C string `NAME=VALUE` at `address`.
fn read_variable(mut memory: &File, address: u64) -> Option<(String, String)> {
    memory.seek(SeekFrom::Start(address)).ok()?;
    let mut bytes = Vec::new();
    BufReader::with_capacity(READ_BUFFER_BYTES, memory.take(MAX_VARIABLE_BYTES))
        .read_until(0, &mut bytes)
        .ok()?;

    let text = str::from_utf8(&bytes).ok()?.strip_suffix('\0')?;
    let (name, value) = text.split_once('=')?;
    Some((name.to_owned(), value.to_owned()))
}

/// The variables whose names and values are valid UTF-8.
pub fn utf8_variables(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> impl Iterator<Item = (String, String)> {
    environment
        .into_iter()
        .filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?)))
}
