//! Tells from its first bytes which system an executable or a library is built for.

use kctl_protocol::spec::Architecture;

/// As many bytes as [`ExecutableFormat::of`] looks at.
pub const HEAD_LEN: usize = 20;

// Offsets and values in an ELF header.
const ELF_CLASS: usize = 4;
const ELF_CLASS_64_BIT: u8 = 2;
const ELF_BYTE_ORDER: usize = 5;
const ELF_LITTLE_ENDIAN: u8 = 1;
const ELF_ABI: usize = 7;
const ELF_ABI_SYSTEM_V: u8 = 0;
const ELF_ABI_LINUX: u8 = 3;
const ELF_TYPE: usize = 16;
const ELF_TYPE_EXECUTABLE: u16 = 2;
const ELF_TYPE_POSITION_INDEPENDENT: u16 = 3;
const ELF_MACHINE: usize = 18;
const ELF_MACHINE_AMD64: u16 = 0x3e;
const ELF_MACHINE_ARM64: u16 = 0xb7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecutableFormat {
    Linux(Architecture),
    /// A system that Kong does not run on.
    Other(&'static str),
}

impl ExecutableFormat {
    /// `None` for a file that is no executable.
    pub fn of(head: &[u8]) -> Option<Self> {
        match *head.get(..HEAD_LEN)? {
            [0x7f, b'E', b'L', b'F', ..] => Some(match linux_architecture(head) {
                Some(architecture) => Self::Linux(architecture),
                None => Self::Other("another system than Linux on amd64 or arm64"),
            }),
            // Mach-O for 64 bits, or a universal binary. Java classes begin like the latter, but
            // go on with a version that is far above its number of architectures.
            [0xcf, 0xfa, 0xed, 0xfe, ..] | [0xca, 0xfe, 0xba, 0xbe, 0, 0, 0, ..=8, ..] => {
                Some(Self::Other("macOS"))
            }
            [b'M', b'Z', 0x90, 0, ..] => Some(Self::Other("Windows")),
            _ => None,
        }
    }
}

/// The processor of an ELF file, if it is a 64-bit program for Linux on one that Kong supports.
fn linux_architecture(head: &[u8]) -> Option<Architecture> {
    let u16_at = |offset: usize| u16::from_le_bytes([head[offset], head[offset + 1]]);
    let is_linux_program = head[ELF_CLASS] == ELF_CLASS_64_BIT
        && head[ELF_BYTE_ORDER] == ELF_LITTLE_ENDIAN
        && matches!(head[ELF_ABI], ELF_ABI_SYSTEM_V | ELF_ABI_LINUX)
        && matches!(
            u16_at(ELF_TYPE),
            ELF_TYPE_EXECUTABLE | ELF_TYPE_POSITION_INDEPENDENT
        );
    if !is_linux_program {
        return None;
    }
    match u16_at(ELF_MACHINE) {
        ELF_MACHINE_AMD64 => Some(Architecture::Amd64),
        ELF_MACHINE_ARM64 => Some(Architecture::Arm64),
        _ => None,
    }
}
