//! A seccomp filter under which only Unix sockets can be created.
//!
//! The kernel asks this process about each IP or netlink socket, and it answers `EACCES`. So kctl
//! knows that a plugin wanted the network, in any language, and even if it logs nothing.
//! Without an answering process, the call fails too.
//!
//! The filter is written by hand: the crate `seccompiler` lacks these user notifications, and
//! libseccomp would be a dependency at run time.
#![expect(unsafe_code, reason = "rustix has no calls for seccomp")]

use std::io::{self, PipeReader};
use std::mem::offset_of;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};

use libc::{seccomp_data, sock_filter};

/// `AUDIT_ARCH_*` of linux/audit.h. Other architectures number their system calls differently.
const ARCHITECTURE: Option<u32> = if cfg!(target_arch = "x86_64") {
    Some(0xC000_003E)
} else if cfg!(target_arch = "aarch64") {
    Some(0xC000_00B7)
} else {
    None
};
/// x86-64 offers each system call a second time, from this number on.
const FIRST_X32_CALL: u32 = 0x4000_0000;

const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
const ASK: u32 = libc::SECCOMP_RET_USER_NOTIF;
const DENY: u32 = libc::SECCOMP_RET_ERRNO | libc::EACCES as u32;

pub struct SocketFilter {
    /// Delivers the kernel's notifications, and takes the answers.
    questions: OwnedFd,
}

impl SocketFilter {
    /// Filters the calling thread and its future children, for good.
    pub fn install() -> io::Result<Self> {
        let mut instructions = compile(ARCHITECTURE.ok_or(io::ErrorKind::Unsupported)?);
        let program = libc::sock_fprog {
            len: instructions.len() as u16,
            filter: instructions.as_mut_ptr(),
        };
        rustix::thread::set_no_new_privs(true)?;
        // SAFETY: The program and its instructions outlive the call.
        let descriptor = unsafe {
            libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                libc::SECCOMP_FILTER_FLAG_NEW_LISTENER,
                &raw const program,
            )
        };
        if descriptor < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: The kernel has just opened the descriptor for this caller.
        let questions = unsafe { OwnedFd::from_raw_fd(descriptor as RawFd) };
        Ok(Self { questions })
    }

    /// Refuses sockets until the other end of `alive` closes. Calls `on_attempt` before each one.
    pub fn refuse_until_closed(self, alive: &PipeReader, mut on_attempt: impl FnMut()) {
        while self.wait_for_question(alive) {
            self.refuse_next(&mut on_attempt);
        }
    }

    /// Blocks until the kernel has a question. Returns false once the other end of `alive` closes.
    fn wait_for_question(&self, alive: &PipeReader) -> bool {
        const NO_TIMEOUT: libc::c_int = -1;
        loop {
            let mut watched =
                [self.questions.as_raw_fd(), alive.as_raw_fd()].map(|fd| libc::pollfd {
                    fd,
                    events: libc::POLLIN,
                    revents: 0,
                });
            // If a signal interrupts the call, it reports no events, and the loop repeats it.
            // SAFETY: The array has two elements.
            unsafe { libc::poll(watched.as_mut_ptr(), 2, NO_TIMEOUT) };
            let [question_events, pipe_events] = watched.map(|entry| entry.revents);
            if pipe_events != 0 {
                return false;
            }
            if question_events & libc::POLLIN != 0 {
                return true;
            }
        }
    }

    /// Receives one question, and answers it with `EACCES`. Either step fails only if the asking
    /// process was interrupted, and then needs no answer.
    fn refuse_next(&self, on_attempt: impl FnOnce()) {
        let questions = self.questions.as_raw_fd();
        // SAFETY: The structure has only integers, and the kernel demands zeros.
        let mut question: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        // SAFETY: This request fills in a `seccomp_notif`.
        if unsafe { libc::ioctl(questions, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut question) } != 0
        {
            return;
        }
        on_attempt();
        let answer = libc::seccomp_notif_resp {
            id: question.id,
            val: 0,
            error: -libc::EACCES,
            flags: 0,
        };
        // SAFETY: This request reads a `seccomp_notif_resp`.
        unsafe { libc::ioctl(questions, libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const answer) };
    }
}

/// Builds the filter, a BPF program. Each comparison tests the value that was loaded last.
fn compile(architecture: u32) -> Vec<sock_filter> {
    [
        load(offset_of!(seccomp_data, arch)),
        return_unless(libc::BPF_JEQ, architecture, DENY),
        load(offset_of!(seccomp_data, nr)),
        return_if(libc::BPF_JGE, FIRST_X32_CALL, DENY),
        // io_uring can create sockets without the system call.
        return_if(libc::BPF_JEQ, libc::SYS_io_uring_setup as u32, DENY),
        return_unless(libc::BPF_JEQ, libc::SYS_socket as u32, ALLOW),
        // The first argument is the address family.
        load(offset_of!(seccomp_data, args)),
        return_if(libc::BPF_JEQ, libc::AF_UNIX as u32, ALLOW),
        return_if(libc::BPF_JEQ, libc::AF_INET as u32, ASK),
        return_if(libc::BPF_JEQ, libc::AF_INET6 as u32, ASK),
        // Programs list the machine's addresses with it, as in getifaddrs(3).
        return_if(libc::BPF_JEQ, libc::AF_NETLINK as u32, ASK),
        vec![instruction(libc::BPF_RET, DENY)],
    ]
    .concat()
}

/// Loads a field of the system call's `seccomp_data`.
fn load(offset: usize) -> Vec<sock_filter> {
    vec![instruction(
        libc::BPF_LD | libc::BPF_W | libc::BPF_ABS,
        offset as u32,
    )]
}

fn return_if(comparison: u32, value: u32, action: u32) -> Vec<sock_filter> {
    let skip_if_false = sock_filter {
        jf: 1,
        ..instruction(libc::BPF_JMP | comparison, value)
    };
    vec![skip_if_false, instruction(libc::BPF_RET, action)]
}

fn return_unless(comparison: u32, value: u32, action: u32) -> Vec<sock_filter> {
    let skip_if_true = sock_filter {
        jt: 1,
        ..instruction(libc::BPF_JMP | comparison, value)
    };
    vec![skip_if_true, instruction(libc::BPF_RET, action)]
}

fn instruction(code: u32, operand: u32) -> sock_filter {
    sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k: operand,
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;
    use rustix::net::{AddressFamily, SocketType, socket};

    use super::*;

    #[test]
    fn a_netlink_socket_counts_as_the_network() {
        let (alive, keep_alive) = io::pipe().unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        let sealed = std::thread::spawn(move || {
            let _keep_alive = keep_alive;
            sender.send(SocketFilter::install().unwrap()).unwrap();
            socket(AddressFamily::NETLINK, SocketType::RAW, None).err()
        });

        let mut attempts = 0;
        let filter = receiver.recv().unwrap();
        filter.refuse_until_closed(&alive, || attempts += 1);
        assert_eq!(sealed.join().unwrap(), Some(Errno::ACCESS));
        assert_eq!(attempts, 1);
    }
}
