//! The size limits of packages. Together they keep the memory of packing Lua and of checking an
//! artifact below 64 MiB.

const MIB: u64 = 1024 * 1024;

/// Files of one release. Large public plugins have about a hundred.
pub const MAX_FILES: usize = 2_000;
/// Bytes of all files of a release in Lua. Its artifact is held in memory when it is checked.
pub const MAX_TOTAL_BYTES: u64 = 12 * MIB;
/// Bytes of one executable of a release in Go. Members and agents never hold one in memory.
pub const MAX_EXECUTABLE: u64 = 128 * MIB;
/// Bytes of an artifact: an executable for each of two architectures, and the other files.
pub const MAX_ARTIFACT: u64 = 2 * MAX_EXECUTABLE + MAX_TOTAL_BYTES;
/// Bytes of one file. LuaJIT itself refuses a chunk with more than 65 536 constants long before
/// this.
pub const MAX_FILE_BYTES: u64 = 4 * MIB;
/// Entries of an archive or directory, directories and foreign files included: a plugin's
/// repository with its tests.
pub const MAX_ENTRIES: usize = 20_000;
/// Bytes of one path. ext4, xfs and Kong's own handling of `lua_package_path` support this length.
pub const MAX_PATH: usize = 255;
/// Bytes of an archive before it is unpacked. No Lua plugin is larger.
pub const MAX_COMPRESSED: u64 = 32 * MIB;
/// Bytes that an archive may unpack to, including files outside the plugin. This stops
/// decompression bombs.
pub const MAX_UNPACKED: u64 = 128 * MIB;
/// Bytes of an archive inside an archive (a source rock holds one).
pub const MAX_INNER: u64 = 8 * MIB;
