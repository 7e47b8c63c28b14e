//! Converts between the values of Lua and replies, by the rules of Redis.
//!
//! A table can refer to one large string many times. So each string is counted before it is copied.

use mlua::{IntoLua, Lua, LuaString, Table, Value};
use quorate_redis::{Reply, double_text};

use crate::Failure;
use crate::wire::{DEPTH_MAX, ELEMENTS_MAX, Writer, kind, tag};

/// A table with one field.
pub(super) fn field(lua: &Lua, name: &str, value: impl IntoLua) -> mlua::Result<Value> {
    lua.create_table_from([(name, value)]).map(Value::Table)
}

/// Converts a reply to a Lua value. `is_resp3` is true after `redis.setresp(3)`.
pub(super) fn value_of(lua: &Lua, reply: &Reply, is_resp3: bool) -> mlua::Result<Value> {
    let inner = |reply| value_of(lua, reply, is_resp3);
    match reply {
        Reply::Nil | Reply::NilArray if is_resp3 => Ok(Value::Nil),
        Reply::Nil | Reply::NilArray => Ok(Value::Boolean(false)),
        Reply::Bool(is_true) if is_resp3 => Ok(Value::Boolean(*is_true)),
        Reply::Bool(is_true) => Ok(Value::Number(u8::from(*is_true).into())),
        Reply::Double(number) if is_resp3 => field(lua, "double", *number),
        Reply::Double(number) => double_text(*number).into_lua(lua),
        Reply::Int(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(bytes) => lua.create_string(bytes).map(Value::String),
        Reply::Simple(text) => field(lua, "ok", &text[..]),
        Reply::Error(error) => field(lua, "err", error.to_string()),
        Reply::Map(all) if is_resp3 => {
            let map = lua.create_table()?;
            for pair in all.chunks_exact(2) {
                map.raw_set(inner(&pair[0])?, inner(&pair[1])?)?;
            }
            field(lua, "map", map)
        }
        Reply::Set(all) if is_resp3 => {
            let set = lua.create_table()?;
            for element in all {
                set.raw_set(inner(element)?, true)?;
            }
            field(lua, "set", set)
        }
        Reply::Pairs(all) if is_resp3 => {
            let pairs = all.chunks(2).map(|pair| Reply::Array(pair.to_vec()));
            value_of(lua, &Reply::Array(pairs.collect()), is_resp3)
        }
        Reply::Array(all) | Reply::Map(all) | Reply::Pairs(all) | Reply::Set(all) => {
            let list = lua.create_table_with_capacity(all.len(), 0)?;
            for (index, element) in all.iter().enumerate() {
                list.raw_seti(index + 1, inner(element)?)?;
            }
            Ok(Value::Table(list))
        }
    }
}

/// Writes a number as briefly as possible.
fn number_text(number: f64) -> String {
    // Adding 0 turns -0 into 0.
    double_text(number + 0.0)
}

/// The frame for the arguments of `redis.call`. `None` if one is neither a string nor a number.
pub(super) fn call_frame(
    argv: &Table,
    count: usize,
    bytes_max: usize,
) -> Result<Option<Writer>, Failure> {
    let mut frame = Writer::new(kind::CALL);
    frame.count(count);
    for index in 1..=count {
        match argv.raw_get(index)? {
            Value::String(argument) if frame.len() + argument.as_bytes().len() > bytes_max => {
                return Err(Failure::CallTooLarge);
            }
            Value::String(argument) => frame.bytes(&argument.as_bytes()),
            Value::Integer(number) => frame.bytes(number.to_string().as_bytes()),
            Value::Number(number) => frame.bytes(number_text(number).as_bytes()),
            _ => return Ok(None),
        }
    }
    Ok(Some(frame))
}

/// The frame for what a script returns.
pub(super) fn reply_frame(
    value: &Value,
    is_resp3: bool,
    bytes_max: usize,
) -> Result<Writer, Failure> {
    let mut encoder = Encoder {
        frame: Writer::new(kind::DONE),
        is_resp3,
        bytes_max,
        elements: 0,
    };
    encoder.value(value, 0)?;
    Ok(encoder.frame)
}

struct Encoder {
    frame: Writer,
    is_resp3: bool,
    bytes_max: usize,
    elements: usize,
}

impl Encoder {
    fn value(&mut self, value: &Value, depth: usize) -> Result<(), Failure> {
        if depth > DEPTH_MAX || self.elements > ELEMENTS_MAX {
            return Err(Failure::ReplyTooLarge);
        }
        self.elements += 1;
        self.frame.reply(&match value {
            Value::String(text) => return self.string(tag::BULK, text),
            Value::Table(table) => return self.table(table, depth + 1),
            Value::Integer(number) => Reply::Int(*number),
            // Numbers lose their fraction.
            Value::Number(number) => Reply::Int(*number as i64),
            Value::Boolean(is_true) if self.is_resp3 => Reply::Bool(*is_true),
            Value::Boolean(true) => Reply::Int(1),
            _ => Reply::Nil,
        });
        Ok(())
    }

    fn string(&mut self, tag: u8, text: &LuaString) -> Result<(), Failure> {
        let text = text.as_bytes();
        if self.frame.len() + text.len() > self.bytes_max {
            return Err(Failure::ReplyTooLarge);
        }
        self.frame.string(tag, &text);
        Ok(())
    }

    /// Only raw accesses are used, so no code of the script runs here.
    fn table(&mut self, table: &Table, depth: usize) -> Result<(), Failure> {
        for name in ["err", "ok", "double", "big_number", "map", "set"] {
            let number = match (name, table.raw_get(name)?) {
                ("err", Value::String(text)) => return self.string(tag::ERROR, &text),
                ("ok", Value::String(text)) => return self.string(tag::SIMPLE, &text),
                ("big_number", Value::String(text)) => return self.string(tag::BULK, &text),
                ("map", Value::Table(map)) => return self.pairs(tag::MAP, &map, depth),
                ("set", Value::Table(set)) => return self.pairs(tag::SET, &set, depth),
                ("double", Value::Number(number)) => number,
                ("double", Value::Integer(number)) => number as f64,
                _ => continue,
            };
            self.frame.reply(&Reply::Double(number));
            return Ok(());
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")? {
            return self.value(&verbatim.raw_get("string")?, depth);
        }
        self.frame.byte(tag::ARRAY);
        let (place, mut count) = (self.frame.count(0), 0);
        for element in table.sequence_values() {
            self.value(&element?, depth)?;
            count += 1;
        }
        self.frame.set_count(place, count);
        Ok(())
    }

    /// Writes the keys and values of a map, or the keys of a set.
    fn pairs(&mut self, tag: u8, table: &Table, depth: usize) -> Result<(), Failure> {
        self.frame.byte(tag);
        let (place, mut count) = (self.frame.count(0), 0);
        for pair in table.pairs() {
            let (key, value): (Value, Value) = pair?;
            let parts = if tag == tag::MAP { 2 } else { 1 };
            for part in &[key, value][..parts] {
                self.value(part, depth)?;
                count += 1;
            }
        }
        self.frame.set_count(place, count);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_briefly() {
        for (number, text) in [
            (2000.0, "2000"),
            (-1.5, "-1.5"),
            (0.1, "0.1"),
            (1_798_086_800.773_5, "1798086800.7735"),
            (-0.0, "0"),
        ] {
            assert_eq!(number_text(number), text);
        }
    }
}
