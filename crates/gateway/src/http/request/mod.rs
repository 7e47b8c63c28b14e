//! Parses the parts of a request: path, parameters, headers and body.

pub(crate) mod accept;
pub(crate) mod body;
pub(crate) mod charged_body;
pub(crate) mod conditions;
pub(crate) mod cursor;
pub(crate) mod decompression;
pub(crate) mod headers;
pub(crate) mod inputs;
pub(crate) mod json_body;
pub(crate) mod key_path;
pub(crate) mod params;
pub(crate) mod percent;
pub(crate) mod request_id;
pub(crate) mod selection;
pub(crate) mod session;
pub(crate) mod strict_json;
pub(crate) mod trace;
