//! Fixtures of the packing tests: the sample plugin `probe`, an evaluator for rockspecs, and
//! writers for tar and zip. The writers work byte by byte, so that archives can contain wrong data.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use kctl_package::{
    Evaluator, Key, LoadOptions, Package, RockspecGlobals, RockspecValue, load, packing_error, read,
};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

pub const HANDLER: &str =
    "local H = { PRIORITY = 1000, VERSION = \"1.2.0\" }\nfunction H:access(conf) end\nreturn H\n";
pub const SCHEMA: &str =
    "return { name = \"probe\", fields = { { config = { type = \"record\", fields = {} } } } }\n";

/// The plugin `probe`, below `prefix` (which ends with a slash or is empty).
pub fn probe(prefix: &str) -> Vec<(String, Vec<u8>)> {
    vec![
        (format!("{prefix}handler.lua"), HANDLER.into()),
        (format!("{prefix}schema.lua"), SCHEMA.into()),
        (format!("{prefix}sub/x.lua"), b"return {}\n".to_vec()),
    ]
}

/// Loads bytes as a file of that name.
pub fn load_bytes(name: &str, bytes: &[u8], options: &LoadOptions) -> Result<Package, Fault> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    fs::write(&path, bytes).unwrap();
    load(&path, options, &Lua)
}

/// The names of the plugins in a directory that has several.
pub fn plugins_in(path: &Path) -> Vec<String> {
    read(path, &LoadOptions::default(), &Lua)
        .unwrap()
        .ambiguous_names()
        .unwrap()
        .to_vec()
}

/// Runs rockspecs like kctl, but in this process: these tests are about what is made of the result.
#[derive(Debug)]
pub struct Lua;

impl Evaluator for Lua {
    fn evaluate(&self, name: &str, source: &[u8]) -> Result<RockspecGlobals, Fault> {
        let invalid = |e: mlua::Error| {
            packing_error(
                Code::ROCKSPEC_INVALID,
                format!("{name}: {e}").replace('\n', " "),
            )
        };
        let lua = mlua::Lua::new();
        let globals = lua.create_table().map_err(invalid)?;
        lua.load(source)
            .set_environment(globals.clone())
            .exec()
            .map_err(invalid)?;
        let all = convert_value(&mlua::Value::Table(globals));
        let named = |(key, value)| match key {
            Key::Name(name) => Some((name, value)),
            Key::Index(_) => None,
        };
        let globals = match all {
            RockspecValue::Table(entries) => entries.into_iter().filter_map(named).collect(),
            _ => Vec::new(),
        };
        Ok(RockspecGlobals {
            globals,
            undefined: Vec::new(),
        })
    }
}

fn convert_value(value: &mlua::Value) -> RockspecValue {
    match value {
        mlua::Value::String(text) => RockspecValue::Text(text.to_string_lossy()),
        mlua::Value::Boolean(flag) => RockspecValue::Bool(*flag),
        mlua::Value::Table(table) => {
            let entries = table.pairs::<mlua::Value, mlua::Value>().map(|entry| {
                let (key, value) = entry.unwrap();
                let key = match key {
                    mlua::Value::Integer(n) => Key::Index(n),
                    key => Key::Name(key.to_string().unwrap()),
                };
                (key, convert_value(&value))
            });
            RockspecValue::Table(entries.collect())
        }
        other => other.as_f64().map_or_else(
            || RockspecValue::Other(other.type_name().into()),
            RockspecValue::Number,
        ),
    }
}

pub fn write_tree(dir: &Path, files: &[(String, Vec<u8>)]) -> PathBuf {
    for (path, bytes) in files {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    dir.to_owned()
}

/// Checks that the error has the documented code, one sentence as message, and a hint.
pub fn assert_refused(case: &str, result: Result<Package, Fault>, code: &str) {
    let error = match result {
        Err(error) => error,
        Ok(package) => {
            panic!(
                "{case}: taken as {} {}, not refused with {code}",
                package.plugin, package.version
            )
        }
    };
    assert_eq!(error.code, Code::parse(code), "{case}: {}", error.message);
    assert!(!error.message.is_empty(), "{case}: {:?}", error.message);
    assert!(
        !error.message.contains(['\n', '\0', '\x1b']),
        "{case}: {:?}",
        error.message
    );
    assert!(!error.hint.is_empty(), "{case}: {} has no hint", error.code);
}

pub fn gz(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Compressed zeros, many times over: gzip members may follow each other.
pub fn zeros_gz(mib: usize) -> Vec<u8> {
    const MEMBER: usize = 64;
    gz(&vec![0; MEMBER << 20]).repeat(mib.div_ceil(MEMBER))
}

/// The types of tar entries.
pub mod entry_type {
    pub const HARD_LINK: u8 = b'1';
    pub const SYMLINK: u8 = b'2';
    pub const CHAR_DEVICE: u8 = b'3';
    pub const BLOCK_DEVICE: u8 = b'4';
    pub const DIRECTORY: u8 = b'5';
    pub const FIFO: u8 = b'6';
    pub const GNU_SPARSE: u8 = b'S';
    pub const GNU_LONG_NAME: u8 = b'L';
    pub const PAX: u8 = b'x';
    pub const PAX_GLOBAL: u8 = b'g';
}

/// Builds a tar, entry by entry.
#[derive(Clone, Default)]
pub struct Tar(pub Vec<u8>);

/// One tar header. Nothing validates its fields.
#[derive(Clone)]
pub struct Header<'a> {
    pub name: &'a [u8],
    pub kind: u8,
    pub mode: u32,
    pub size: u64,
    pub link: &'a [u8],
}

impl<'a> Header<'a> {
    pub fn file(name: &'a [u8], size: u64) -> Self {
        Self {
            name,
            kind: b'0',
            mode: 0o644,
            size,
            link: b"",
        }
    }

    pub fn bytes(&self) -> [u8; 512] {
        let mut bytes = [0; 512];
        bytes[..self.name.len()].copy_from_slice(self.name);
        bytes[100..108].copy_from_slice(format!("{:07o}\0", self.mode).as_bytes());
        bytes[108..116].copy_from_slice(b"0000000\0"); // User.
        bytes[116..124].copy_from_slice(b"0000000\0"); // Group.
        if self.size < 1 << 33 {
            bytes[124..136].copy_from_slice(format!("{:011o}\0", self.size).as_bytes());
        } else {
            // Too large for 11 octal digits: GNU's binary form.
            bytes[124] = 0x80;
            bytes[128..136].copy_from_slice(&self.size.to_be_bytes());
        }
        bytes[136..148].copy_from_slice(b"00000000000\0"); // Modification time.
        bytes[156] = self.kind;
        bytes[157..157 + self.link.len()].copy_from_slice(self.link);
        bytes[257..265].copy_from_slice(b"ustar\x0000");
        if self.kind == entry_type::GNU_SPARSE {
            bytes[257..265].copy_from_slice(b"ustar  \0");
            bytes[483..495].copy_from_slice(b"00000000000\0"); // The size with holes.
        }

        // The checksum is computed with blanks in its own field.
        bytes[148..156].copy_from_slice(b"        ");
        let sum: u32 = bytes.iter().copied().map(u32::from).sum();
        bytes[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        bytes
    }
}

impl Tar {
    /// The plugin `probe`, to which tests add something malicious.
    pub fn probe() -> Self {
        Self::of(&probe("kong/plugins/probe/"))
    }

    pub fn of(files: &[(String, Vec<u8>)]) -> Self {
        files.iter().fold(Self::default(), |tar, (path, bytes)| {
            tar.file(path.as_bytes(), bytes)
        })
    }

    pub fn header(mut self, header: &Header<'_>) -> Self {
        self.0.extend_from_slice(&header.bytes());
        self
    }

    pub fn data(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    pub fn file(self, name: &[u8], bytes: &[u8]) -> Self {
        self.header(&Header::file(name, bytes.len() as u64))
            .data(bytes)
    }

    /// An entry without content, of any type.
    pub fn empty_entry(self, name: &[u8], kind: u8, link: &[u8]) -> Self {
        self.header(&Header {
            kind,
            link,
            ..Header::file(name, 0)
        })
    }

    /// An extended header before the next entry.
    pub fn extension(self, kind: u8, body: &[u8]) -> Self {
        self.header(&Header {
            kind,
            ..Header::file(b"extension", body.len() as u64)
        })
        .data(body)
    }

    pub fn pax(self, key: &str, value: &[u8]) -> Self {
        self.extension(entry_type::PAX, &record(key, value))
    }

    pub fn end(mut self) -> Vec<u8> {
        self.0.extend_from_slice(&[0; 1024]);
        self.0
    }

    pub fn tgz(self) -> Vec<u8> {
        gz(&self.end())
    }
}

/// One pax record; its length counts itself.
pub fn record(key: &str, value: &[u8]) -> Vec<u8> {
    // The three bytes are the space, the `=` and the line end.
    let body = key.len() + value.len() + 3;
    let length = (1..)
        .find(|digits| format!("{}", body + digits).len() == *digits)
        .map(|digits| body + digits)
        .unwrap();
    [format!("{length} {key}=").as_bytes(), value, b"\n"].concat()
}

/// A zip entry. Nothing validates its fields.
#[derive(Clone)]
pub struct Member {
    pub name: Vec<u8>,
    /// The bytes in the archive.
    pub data: Vec<u8>,
    pub method: u16,
    pub mode: u32,
    pub flags: u16,
    pub crc: u32,
    pub size: u32,
    /// The name in the local header, if it differs.
    pub local_name: Option<Vec<u8>>,
    /// The position in the list of entries, if it differs from the real one.
    pub offset: Option<u32>,
}

impl Member {
    pub fn stored(name: &[u8], bytes: &[u8]) -> Self {
        let mut crc = flate2::Crc::new();
        crc.update(bytes);
        Self {
            name: name.to_vec(),
            data: bytes.to_vec(),
            method: 0,
            mode: 0o100_644,
            flags: 0,
            crc: crc.sum(),
            size: u32::try_from(bytes.len()).unwrap(),
            local_name: None,
            offset: None,
        }
    }

    pub fn deflated(name: &[u8], bytes: &[u8]) -> Self {
        let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).unwrap();
        Self {
            data: encoder.finish().unwrap(),
            method: 8,
            ..Self::stored(name, bytes)
        }
    }
}

pub fn probe_members(prefix: &str) -> Vec<Member> {
    probe(prefix)
        .iter()
        .map(|(path, bytes)| Member::deflated(path.as_bytes(), bytes))
        .collect()
}

pub fn zip(members: &[Member]) -> Vec<u8> {
    let mut out: Vec<u8> = Vec::new();
    let mut list: Vec<u8> = Vec::new();
    for member in members {
        let at = u32::try_from(out.len()).unwrap();
        let packed = u32::try_from(member.data.len()).unwrap();
        let name = member.local_name.as_ref().unwrap_or(&member.name);
        let common_fields: Vec<u8> = [
            &member.flags.to_le_bytes()[..],
            &member.method.to_le_bytes(),
            &[0; 4],
            &member.crc.to_le_bytes(),
            &packed.to_le_bytes(),
            &member.size.to_le_bytes(),
        ]
        .concat();

        // The local header, and the data.
        out.extend(b"PK\x03\x04");
        out.extend(20u16.to_le_bytes()); // Needs version 2.0.
        out.extend(&common_fields);
        out.extend((name.len() as u16).to_le_bytes());
        out.extend([0; 2]); // No extra field.
        out.extend(name);
        out.extend(&member.data);

        // The entry in the list at the end.
        list.extend(b"PK\x01\x02");
        list.extend([20, 3, 20, 0]); // Made by version 2.0 on Unix; needs version 2.0.
        list.extend(&common_fields);
        list.extend((member.name.len() as u16).to_le_bytes());
        list.extend([0; 8]); // No extra field, comment, disk number or internal attributes.
        list.extend((member.mode << 16).to_le_bytes());
        list.extend(member.offset.unwrap_or(at).to_le_bytes());
        list.extend(&member.name);
    }

    let list_start = out.len() as u32;
    let list_size = list.len() as u32;
    let count = (members.len() as u16).to_le_bytes();
    out.extend(list);

    // The end record.
    out.extend(b"PK\x05\x06");
    out.extend([0; 4]); // Disk numbers.
    out.extend(count); // On this disk.
    out.extend(count); // In total.
    out.extend(list_size.to_le_bytes());
    out.extend(list_start.to_le_bytes());
    out.extend([0; 2]); // No comment.
    out
}
