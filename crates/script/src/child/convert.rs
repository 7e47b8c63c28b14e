//! Converts between Lua values and Redis replies, following the conversion rules of Redis.
//!
//! A table can reference one large string many times, so each string is checked against the size
//! limit before it is copied.

use mlua::{IntoLua, Lua, LuaString, Table, Value};
use quorate_redis::{Reply, format_double};

use crate::Failure;
use crate::wire::{DEPTH_MAX, ELEMENTS_MAX, Writer, kind, tag};

/// Creates a table with a single field.
pub(super) fn create_single_field_table(
    lua: &Lua,
    name: &str,
    value: impl IntoLua,
) -> mlua::Result<Value> {
    lua.create_table_from([(name, value)]).map(Value::Table)
}

/// Converts a reply to a Lua value. `is_resp3` is true after `redis.setresp(3)`.
pub(super) fn reply_to_lua(lua: &Lua, reply: &Reply, is_resp3: bool) -> mlua::Result<Value> {
    let convert = |reply| reply_to_lua(lua, reply, is_resp3);
    match reply {
        Reply::Nil | Reply::NilArray if is_resp3 => Ok(Value::Nil),
        Reply::Nil | Reply::NilArray => Ok(Value::Boolean(false)),
        Reply::Bool(is_true) if is_resp3 => Ok(Value::Boolean(*is_true)),
        Reply::Bool(is_true) => Ok(Value::Number(u8::from(*is_true).into())),
        Reply::Double(number) if is_resp3 => create_single_field_table(lua, "double", *number),
        Reply::Double(number) => format_double(*number).into_lua(lua),
        Reply::Int(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(bytes) => lua.create_string(bytes).map(Value::String),
        Reply::Simple(text) => create_single_field_table(lua, "ok", &text[..]),
        Reply::Error(error) => create_single_field_table(lua, "err", error.to_string()),
        Reply::Map(elements) if is_resp3 => {
            let map = lua.create_table()?;
            for [field, value] in elements.as_chunks().0 {
                map.raw_set(convert(field)?, convert(value)?)?;
            }
            create_single_field_table(lua, "map", map)
        }
        Reply::Set(elements) if is_resp3 => {
            let set = lua.create_table()?;
            for element in elements {
                set.raw_set(convert(element)?, true)?;
            }
            create_single_field_table(lua, "set", set)
        }
        Reply::Pairs(elements) if is_resp3 => {
            let pairs = elements.chunks(2).map(|pair| Reply::Array(pair.to_vec()));
            reply_to_lua(lua, &Reply::Array(pairs.collect()), is_resp3)
        }
        Reply::Array(elements)
        | Reply::Map(elements)
        | Reply::Pairs(elements)
        | Reply::Set(elements) => {
            let list = lua.create_table_with_capacity(elements.len(), 0)?;
            for (index, element) in elements.iter().enumerate() {
                list.raw_seti(index + 1, convert(element)?)?;
            }
            Ok(Value::Table(list))
        }
    }
}

/// Formats a number in its shortest form.
fn format_number(number: f64) -> String {
    // Adding 0 turns -0 into 0.
    format_double(number + 0.0)
}

/// Encodes the arguments of `redis.call` as a frame. Returns `None` if an argument is neither a
/// string nor a number.
pub(super) fn encode_call_frame(
    argv: &Table,
    count: usize,
    bytes_max: usize,
) -> Result<Option<Writer>, Failure> {
    let mut frame = Writer::new(kind::CALL);
    frame.write_count(count);
    for index in 1..=count {
        match argv.raw_get(index)? {
            Value::String(argument) if frame.len() + argument.as_bytes().len() > bytes_max => {
                return Err(Failure::CallTooLarge);
            }
            Value::String(argument) => frame.write_bytes(&argument.as_bytes()),
            Value::Integer(number) => frame.write_bytes(number.to_string().as_bytes()),
            Value::Number(number) => frame.write_bytes(format_number(number).as_bytes()),
            _ => return Ok(None),
        }
    }
    Ok(Some(frame))
}

/// Encodes a script's return value as a frame.
pub(super) fn encode_reply_frame(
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
    encoder.encode_value(value, 0)?;
    Ok(encoder.frame)
}

struct Encoder {
    frame: Writer,
    is_resp3: bool,
    bytes_max: usize,
    elements: usize,
}

impl Encoder {
    fn encode_value(&mut self, value: &Value, depth: usize) -> Result<(), Failure> {
        if depth > DEPTH_MAX || self.elements > ELEMENTS_MAX {
            return Err(Failure::ReplyTooLarge);
        }
        self.elements += 1;
        self.frame.write_reply(&match value {
            Value::String(text) => return self.encode_string(tag::BULK, text),
            Value::Table(table) => return self.encode_table(table, depth + 1),
            Value::Integer(number) => Reply::Int(*number),
            // As in Redis, numbers are truncated to integers.
            Value::Number(number) => Reply::Int(*number as i64),
            Value::Boolean(is_true) if self.is_resp3 => Reply::Bool(*is_true),
            Value::Boolean(true) => Reply::Int(1),
            _ => Reply::Nil,
        });
        Ok(())
    }

    fn encode_string(&mut self, tag: u8, text: &LuaString) -> Result<(), Failure> {
        let text = text.as_bytes();
        if self.frame.len() + text.len() > self.bytes_max {
            return Err(Failure::ReplyTooLarge);
        }
        self.frame.write_string(tag, &text);
        Ok(())
    }

    /// Encodes a table. Uses only raw accesses, so that none of the script's metamethods runs.
    fn encode_table(&mut self, table: &Table, depth: usize) -> Result<(), Failure> {
        for name in ["err", "ok", "double", "big_number", "map", "set"] {
            let number = match (name, table.raw_get(name)?) {
                ("err", Value::String(text)) => return self.encode_string(tag::ERROR, &text),
                ("ok", Value::String(text)) => return self.encode_string(tag::SIMPLE, &text),
                ("big_number", Value::String(text)) => return self.encode_string(tag::BULK, &text),
                ("map", Value::Table(map)) => return self.encode_pairs(tag::MAP, &map, depth),
                ("set", Value::Table(set)) => return self.encode_pairs(tag::SET, &set, depth),
                ("double", Value::Number(number)) => number,
                ("double", Value::Integer(number)) => number as f64,
                _ => continue,
            };
            self.frame.write_reply(&Reply::Double(number));
            return Ok(());
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")? {
            return self.encode_value(&verbatim.raw_get("string")?, depth);
        }
        self.frame.write_byte(tag::ARRAY);
        let offset = self.frame.write_count(0);
        let mut count = 0;
        for element in table.sequence_values() {
            self.encode_value(&element?, depth)?;
            count += 1;
        }
        self.frame.set_count(offset, count);
        Ok(())
    }

    /// Writes the keys and values of a map, or the keys of a set.
    fn encode_pairs(&mut self, tag: u8, table: &Table, depth: usize) -> Result<(), Failure> {
        self.frame.write_byte(tag);
        let offset = self.frame.write_count(0);
        let mut count = 0;
        for pair in table.pairs() {
            let (key, value): (Value, Value) = pair?;
            let parts = if tag == tag::MAP { 2 } else { 1 };
            for part in &[key, value][..parts] {
                self.encode_value(part, depth)?;
                count += 1;
            }
        }
        self.frame.set_count(offset, count);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_in_their_shortest_form() {
        for (number, text) in [
            (2000.0, "2000"),
            (-1.5, "-1.5"),
            (0.1, "0.1"),
            (1_798_086_800.773_5, "1798086800.7735"),
            (-0.0, "0"),
        ] {
            assert_eq!(format_number(number), text);
        }
    }
}
