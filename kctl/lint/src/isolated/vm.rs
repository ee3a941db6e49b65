//! A LuaJIT with limits for instructions and memory. The JIT compiler is off, because the hook that
//! counts instructions does not run in compiled code.
//!
//! It runs untrusted code in a child process, whose memory and processor time the kernel limits.

use std::cell::Cell;
use std::rc::Rc;

use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, StdLib, VmState};

/// Bytes that Lua may hold.
pub const MAX_MEMORY_BYTES: usize = 192 << 20;
/// Instructions between two checks of the budget.
const CHECK_INTERVAL: u32 = 10_000;

/// The instructions that Lua may still run, and whether they have run out since the last renewal.
#[derive(Debug, Default)]
pub struct Budget {
    left: Cell<u64>,
    is_spent: Cell<bool>,
}

impl Budget {
    /// Allows this many instructions from now on, for example for the next module.
    pub fn renew(&self, instructions: u64) {
        self.left.set(instructions);
        self.is_spent.set(false);
    }

    pub fn is_spent(&self) -> bool {
        self.is_spent.get()
    }
}

/// Creates the VM. Its budget is unlimited until the first [`Budget::renew`].
///
/// # Errors
/// Those of Lua.
pub fn new(libraries: StdLib) -> mlua::Result<(Lua, Rc<Budget>)> {
    let lua = Lua::new_with(libraries | StdLib::JIT, LuaOptions::default())?;
    lua.load("jit.off() jit.flush()").exec()?;
    // Untrusted code must not reach ffi. But the first literal such as 1LL makes LuaJIT open that
    // library and list it among the loaded modules. So trigger that now, and remove the entry.
    let _opened = lua.load("return 1LL").into_function()?;
    let loaded: Option<mlua::Table> = lua.named_registry_value("_LOADED")?;
    if let Some(loaded) = loaded {
        loaded.raw_set("ffi", mlua::Value::Nil)?;
    }

    match lua.set_memory_limit(MAX_MEMORY_BYTES) {
        // The limit needs Rust's allocator. On arm64, its addresses can exceed LuaJIT's 47 bits, so
        // LuaJIT uses its own allocator, and only the kernel limits the memory.
        Ok(_) | Err(mlua::Error::MemoryControlNotAvailable) => {}
        Err(error) => return Err(error),
    }

    let budget = Rc::new(Budget {
        left: Cell::new(u64::MAX),
        is_spent: Cell::new(false),
    });
    let hook_budget = Rc::clone(&budget);
    lua.set_global_hook(
        HookTriggers::new().every_nth_instruction(CHECK_INTERVAL),
        move |_, _| {
            let left = hook_budget
                .left
                .get()
                .saturating_sub(u64::from(CHECK_INTERVAL));
            hook_budget.left.set(left);
            if left == 0 {
                // Code that catches this error is stopped again at the next check, and in the end
                // by the kernel.
                hook_budget.is_spent.set(true);
                return Err(mlua::Error::runtime("it does not come to an end"));
            }
            Ok(VmState::Continue)
        },
    )?;
    Ok((lua, budget))
}

/// Compiles source text, never bytecode; the error is Lua's own sentence.
pub fn compile(lua: &Lua, source: &[u8], name: &str) -> Result<Function, String> {
    // Skip a first line that begins with `#`, as the interpreter does.
    let mut source = source;
    if source.starts_with(b"#") {
        let line_end = source.iter().position(|byte| *byte == b'\n');
        source = &source[line_end.unwrap_or(source.len())..];
    }
    lua.load(source)
        .set_mode(ChunkMode::Text)
        .set_name(name)
        .into_function()
        .map_err(|e| match e {
            mlua::Error::SyntaxError { message, .. } => message,
            other => other.to_string(),
        })
}
