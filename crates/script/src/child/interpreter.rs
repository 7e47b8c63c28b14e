//! One Lua state, which runs many scripts.

use std::hash::{BuildHasher as _, RandomState};

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, LuaString, StdLib, Table, Value};
use quorate_redis::REDIS_VERSION;

use super::{Limits, convert, fail, receive, send};
use crate::Failure;
use crate::wire::{Writer, kind};

/// A Lua chunk that returns the function which runs a script with fresh globals.
const PRELUDE: &str = include_str!("prelude.lua");
/// A Lua chunk that returns the `cjson` library.
const CJSON: &str = include_str!("cjson.lua");
/// The chunk name of every script, as shown in error messages.
const NAME: &str = "@user_script";
/// How much garbage a script may leave to the next script, in bytes. Garbage counts towards the
/// memory limit, because Lua 5.1 does not run the collector when an allocation fails.
const GARBAGE_BYTES_MAX: usize = 1 << 20;
/// Compile errors are truncated to this many characters, because they can quote a token of any
/// length.
const ERROR_CHARS_MAX: usize = 500;

pub(super) struct Interpreter {
    lua: Lua,
    limits: Limits,
    run: Function,
    /// The compiled scripts, each with its SHA-1 digest for error messages.
    scripts: Vec<(Function, LuaString)>,
    /// The memory in use after the last full collection, in bytes.
    live_bytes: usize,
    /// Keeps the interned chunk name alive, because the Lua parser does not protect it from the
    /// garbage collector (CVE-2025-49844).
    _name: LuaString,
}

impl From<mlua::Error> for Failure {
    fn from(error: mlua::Error) -> Failure {
        match error {
            mlua::Error::MemoryError(_) => Failure::Memory,
            mlua::Error::SyntaxError { message, .. } => {
                Failure::DoesNotCompile(message.chars().take(ERROR_CHARS_MAX).collect())
            }
            _ => Failure::Crashed,
        }
    }
}

impl Interpreter {
    pub(super) fn new(limits: Limits) -> Result<Interpreter, Failure> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        lua.set_memory_limit(limits.memory)?;
        let call = lua.create_function(move |lua, (argv, count, is_resp3)| {
            Ok(call(lua, limits, &argv, count, is_resp3).unwrap_or_else(|failure| fail(&failure)))
        })?;
        let digest =
            lua.create_function(|_, text: LuaString| Ok(crate::script::digest(&text.as_bytes())))?;
        let seed = lua.create_function(|_, ()| Ok(RandomState::new().hash_one(()) as i32))?;
        let cjson: Table = lua.load(CJSON).set_name("@cjson").call(Value::NULL)?;
        let prelude = lua.load(PRELUDE).set_name("@prelude");
        Ok(Interpreter {
            run: prelude.call((call, digest, seed, REDIS_VERSION, cjson))?,
            scripts: Vec::new(),
            live_bytes: lua.used_memory(),
            _name: lua.create_string(NAME)?,
            limits,
            lua,
        })
    }

    /// Compiles a script, and assigns it the next script number.
    pub(super) fn load(&mut self, digest: &[u8], code: &[u8]) -> Result<(), Failure> {
        // Accept only source text, because Lua does not verify bytecode.
        let script = self
            .lua
            .load(code)
            .set_name(NAME)
            .set_mode(ChunkMode::Text)
            .into_function()?;
        self.scripts.push((script, self.lua.create_string(digest)?));
        Ok(())
    }

    /// Drops all compiled scripts.
    pub(super) fn clear_scripts(&mut self) -> Result<(), Failure> {
        self.scripts.clear();
        self.collect_garbage()
    }

    /// Runs a script. Returns the frame with its reply.
    pub(super) fn run(
        &self,
        number: usize,
        keys: Vec<Bytes>,
        arguments: Vec<Bytes>,
    ) -> Result<Writer, Failure> {
        let (script, digest) = self.scripts.get(number).ok_or(Failure::Crashed)?;
        let keys = self.create_string_table(keys)?;
        let arguments = self.create_string_table(arguments)?;
        let (value, is_resp3, is_out_of_memory): (Value, bool, bool) =
            self.run.call((script, digest, keys, arguments))?;
        if is_out_of_memory {
            Err(Failure::Memory)
        } else {
            convert::encode_reply_frame(&value, is_resp3, self.limits.reply)
        }
    }

    fn create_string_table(&self, arguments: Vec<Bytes>) -> mlua::Result<Table> {
        let list = self.lua.create_table_with_capacity(arguments.len(), 0)?;
        for (index, argument) in arguments.into_iter().enumerate() {
            list.raw_seti(index + 1, self.lua.create_string(argument)?)?;
        }
        Ok(list)
    }

    /// Runs a full collection if scripts have left more than [`GARBAGE_BYTES_MAX`] of garbage.
    pub(super) fn collect_garbage_if_needed(&mut self) -> Result<(), Failure> {
        if self.lua.used_memory() > self.live_bytes + GARBAGE_BYTES_MAX {
            self.collect_garbage()
        } else {
            Ok(())
        }
    }

    fn collect_garbage(&mut self) -> Result<(), Failure> {
        self.lua.gc_collect()?;
        self.live_bytes = self.lua.used_memory();
        Ok(())
    }
}

/// `redis.pcall`: sends the command to the parent and waits for the reply. The arguments are passed
/// in a table, because Rust can reference only a few thousand Lua values at a time.
fn call(
    lua: &Lua,
    limits: Limits,
    argv: &Table,
    count: usize,
    is_resp3: bool,
) -> Result<Value, Failure> {
    if count == 0 {
        let message = "ERR Please specify at least one argument for this redis.call()";
        return Ok(convert::create_single_field_table(lua, "err", message)?);
    }
    let Some(frame) = convert::encode_call_frame(argv, count, limits.call)? else {
        let message = "ERR Lua redis lib command arguments must be strings or integers";
        return Ok(convert::create_single_field_table(lua, "err", message)?);
    };
    send(frame);
    let mut response = receive();
    match response.read_byte()? {
        kind::RESPONSE => Ok(convert::reply_to_lua(
            lua,
            &response.read_reply(0)?,
            is_resp3,
        )?),
        _ => Err(Failure::Crashed),
    }
}
