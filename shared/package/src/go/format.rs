//! Tells from its first bytes which system an executable is built for.

use kctl_shared::spec::Architecture;

/// As many bytes as [`Format::of`] looks at.
pub const HEAD: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Linux(Architecture),
    /// A system that Kong does not run on.
    Other(&'static str),
}

impl Format {
    /// `None` for a file that is no executable.
    pub fn of(head: &[u8]) -> Option<Self> {
        match *head.get(..HEAD)? {
            // 64 bits, little-endian, for System V or Linux; a program, with fixed addresses or not.
            [
                0x7f,
                b'E',
                b'L',
                b'F',
                2,
                1,
                _,
                0 | 3,
                ..,
                2 | 3,
                0,
                machine @ (0x3e | 0xb7),
                0,
            ] => Some(Self::Linux(if machine == 0x3e {
                Architecture::Amd64
            } else {
                Architecture::Arm64
            })),
            [0x7f, b'E', b'L', b'F', ..] => {
                Some(Self::Other("another system than Linux on amd64 or arm64"))
            }
            [0xcf, 0xfa, 0xed, 0xfe, ..] | [0xca, 0xfe, 0xba, 0xbe, 0, 0, 0, ..=8, ..] => {
                Some(Self::Other("macOS"))
            }
            [b'M', b'Z', 0x90, 0, ..] => Some(Self::Other("Windows")),
            _ => None,
        }
    }
}
