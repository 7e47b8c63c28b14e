//! `quorate counter`, `quorate set` and `quorate map`

use clap::{Args, Subcommand};
use quorate_client::{Bucket, Context, CrdtUpdateRequest, CrdtValue, FencedRequest, GetRequest};
use quorate_crdt::json::Request;
use quorate_crdt::{Bound, Field, Operation, Value};
use quorate_protocol::{BucketKind, ExpirySpec, Explanation, format_timestamp};
use serde_json::{Value as Json, json};

use crate::explain;
use crate::failure::Failure;
use crate::options::{TouchArgs, TtlArgs, WriteArgs};
use crate::output::{self, Format};
use crate::request::KeyArgs;

/// Read and update counters
///
/// Create the bucket with `quorate bucket create NAME --kind counter`.
#[derive(Args)]
pub(crate) struct CounterArgs {
    #[command(subcommand)]
    action: CounterCommand,
}

#[derive(Subcommand)]
enum CounterCommand {
    /// Print a counter
    Get(GetArgs),
    /// Add to a counter
    ///
    /// If the outcome is unknown, an operation without --ttl is retried until --timeout expires.
    /// Retries are deduplicated, so the amount is added only once.
    Add {
        #[command(flatten)]
        key: KeyArgs,
        /// Amount to add; negative to decrement
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
        /// Reject the operation if the result would be less than this number
        #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
        min: Option<i64>,
        /// Reject the operation if the result would be more than this number
        #[arg(
            long,
            value_name = "NUMBER",
            allow_negative_numbers = true,
            conflicts_with = "min"
        )]
        max: Option<i64>,
        #[command(flatten)]
        change: CrdtWriteArgs,
    },
    /// Reset a counter by removing the increments observed by a read quorum
    Delete(DeleteArgs),
}

/// Read and update sets
///
/// Create the bucket with `quorate bucket create NAME --kind set`.
#[derive(Args)]
pub(crate) struct SetArgs {
    #[command(subcommand)]
    action: SetCommand,
}

#[derive(Subcommand)]
enum SetCommand {
    /// Print a set's elements, one per line
    Get(GetArgs),
    /// Add elements
    Add {
        #[command(flatten)]
        key: KeyArgs,
        /// Elements to add
        #[arg(required = true, value_name = "ELEMENT")]
        elements: Vec<String>,
        #[command(flatten)]
        change: CrdtWriteArgs,
    },
    /// Remove elements; additions not observed by a read quorum are preserved
    Remove {
        #[command(flatten)]
        key: KeyArgs,
        /// Elements to remove
        #[arg(required = true, value_name = "ELEMENT")]
        elements: Vec<String>,
        #[command(flatten)]
        change: CrdtWriteArgs,
    },
    /// Remove all elements observed by a read quorum
    Delete(DeleteArgs),
}

/// Read and update maps
///
/// Create the bucket with `quorate bucket create NAME --kind map`. Each field name has a type
/// suffix: _register, _counter, _set, _flag or _map.
#[derive(Args)]
pub(crate) struct MapArgs {
    #[command(subcommand)]
    action: MapCommand,
}

#[derive(Subcommand)]
enum MapCommand {
    /// Print a map as JSON
    Get(GetArgs),
    /// Update fields
    Update {
        #[command(flatten)]
        key: KeyArgs,
        /// Field updates as JSON, such as {"name_register": "ada", "hits_counter": {"increment":
        /// 1}}
        #[arg(value_name = "JSON", value_parser = parse_field_updates)]
        fields: Operation,
        #[command(flatten)]
        change: CrdtWriteArgs,
    },
    /// Remove fields, as observed by a read quorum
    Remove {
        #[command(flatten)]
        key: KeyArgs,
        /// Fields to remove
        #[arg(required = true, value_name = "FIELD")]
        fields: Vec<Field>,
        #[command(flatten)]
        change: CrdtWriteArgs,
    },
    /// Remove all fields observed by a read quorum
    Delete(DeleteArgs),
}

#[derive(Args)]
struct GetArgs {
    #[command(flatten)]
    key: KeyArgs,

    #[command(flatten)]
    touch: TouchArgs,
}

#[derive(Args)]
struct DeleteArgs {
    #[command(flatten)]
    key: KeyArgs,

    #[command(flatten)]
    options: UpdateOptionArgs,
}

#[derive(Args)]
struct CrdtWriteArgs {
    #[command(flatten)]
    ttl: TtlArgs,

    #[command(flatten)]
    options: UpdateOptionArgs,
}

#[derive(Args)]
struct UpdateOptionArgs {
    /// Print the updated value
    #[arg(long)]
    show: bool,

    /// Causal context from an earlier response; removals do not affect later updates
    #[arg(long)]
    context: Option<Context>,

    /// Operation id for deduplicating counter retries. The key keeps it for a day, within a 4 MiB
    /// limit, so omit it for frequent increments [default: generated, kept for two minutes]
    #[arg(long, value_name = "ID")]
    op_id: Option<String>,

    #[command(flatten)]
    write: WriteArgs,
}

impl CounterArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        match self.action {
            CounterCommand::Get(get) => get.run(format, BucketKind::Counter),
            CounterCommand::Add {
                key,
                by,
                min,
                max,
                change,
            } => {
                let operation = match min.map(Bound::Min).or(max.map(Bound::Max)) {
                    Some(bound) => Operation::BoundedIncrement { by, bound },
                    None => Operation::Increment(by),
                };
                change.run(format, &key, &operation)
            }
            CounterCommand::Delete(delete) => delete.run(format, BucketKind::Counter),
        }
    }
}

impl SetArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let (key, add, remove, change) = match self.action {
            SetCommand::Get(get) => return get.run(format, BucketKind::Set),
            SetCommand::Delete(delete) => return delete.run(format, BucketKind::Set),
            SetCommand::Add {
                key,
                elements,
                change,
            } => (key, elements, Vec::new(), change),
            SetCommand::Remove {
                key,
                elements,
                change,
            } => (key, Vec::new(), elements, change),
        };
        change.run(format, &key, &Operation::Change { add, remove })
    }
}

impl MapArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        match self.action {
            MapCommand::Get(get) => get.run(format, BucketKind::Map),
            MapCommand::Delete(delete) => delete.run(format, BucketKind::Map),
            MapCommand::Update {
                key,
                fields,
                change,
            } => change.run(format, &key, &fields),
            MapCommand::Remove {
                key,
                fields,
                change,
            } => {
                let remove = Operation::Update {
                    update: [].into(),
                    remove: fields,
                };
                change.run(format, &key, &remove)
            }
        }
    }
}

impl GetArgs {
    fn run(mut self, format: Format, kind: BucketKind) -> Result<(), Failure> {
        self.key.expected_kind = Some(kind);
        let build = |bucket: Bucket, options, timeout| {
            let show = bucket
                .get_crdt(&self.key.key)
                .options(options)
                .timeout(timeout);
            match self.touch.touch {
                Some(ttl) => show.touch(ttl),
                None => show,
            }
        };
        let write = WriteArgs::default();
        let (value, explanation) = self.key.send(format, write, build, GetRequest::explain)?;
        print(format, &self.key, value.as_ref(), explanation.as_ref())?;
        value.map(drop).ok_or_else(|| self.key.key_not_found())
    }
}

impl DeleteArgs {
    fn run(mut self, format: Format, kind: BucketKind) -> Result<(), Failure> {
        self.key.expected_kind = Some(kind);
        let DeleteArgs { key, options } = self;
        options.run(format, &key, &Operation::Delete, None)
    }
}

impl CrdtWriteArgs {
    fn run(self, format: Format, key: &KeyArgs, operation: &Operation) -> Result<(), Failure> {
        let expiry = self.ttl.expiry();
        self.options.run(format, key, operation, expiry)
    }
}

impl UpdateOptionArgs {
    fn run(
        self,
        format: Format,
        key: &KeyArgs,
        operation: &Operation,
        expiry: Option<ExpirySpec>,
    ) -> Result<(), Failure> {
        let is_increment = matches!(
            operation,
            Operation::Increment(_) | Operation::BoundedIncrement { .. }
        );
        if is_increment && self.context.is_some() {
            let message = "--context has no effect on an increment; remove the flag";
            return Err(Failure::Usage(message.to_owned()));
        }
        let returns_value = self.show || format == Format::Json;
        let build = |bucket: Bucket, options, timeout| {
            let mut change = bucket
                .change(&key.key, operation)
                .options(options)
                .timeout(timeout);
            if let Some(context) = self.context {
                change = change.context(context);
            }
            if let Some(expiry) = expiry {
                change = change.ttl(expiry);
            }
            if let Some(op_id) = self.op_id {
                change = change.op_id(op_id).as_retry();
            }
            if returns_value {
                change.return_body().return_fencing_token()
            } else {
                change.return_fencing_token()
            }
        };
        let explain = FencedRequest::<CrdtUpdateRequest>::explain;
        let (written, explanation) = key.send(format, self.write, build, explain)?;
        let value = written.value.as_ref();
        if format == Format::Json {
            let document =
                output::with_fencing_token(crdt_to_json(key, value), written.fencing_token());
            output::json(&explain::with_explanation(document, explanation.as_ref()))
        } else if returns_value {
            print(format, key, value, None)
        } else {
            Ok(())
        }
    }
}

/// Returns the JSON output for a counter, set or map.
fn crdt_to_json(key: &KeyArgs, crdt: Option<&CrdtValue>) -> Json {
    let mut document = json!({ "bucket": key.bucket, "key": key.key, "value": null });
    if let Some(crdt) = crdt {
        document["type"] = crdt.typed().kind_name().into();
        document["value"] = crdt.typed().to_json();
        document["context"] = crdt.context.to_string().into();
        if let Some(expires_ms) = crdt.expires_ms {
            document["expires"] = format_timestamp(expires_ms).into();
        }
    }
    document
}

/// Prints a counter, set or map.
pub(crate) fn print(
    format: Format,
    key: &KeyArgs,
    crdt: Option<&CrdtValue>,
    explanation: Option<&Explanation>,
) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&explain::with_explanation(
            crdt_to_json(key, crdt),
            explanation,
        ));
    }
    match crdt.map(CrdtValue::typed) {
        None => Ok(()),
        Some(Value::Set(elements)) => elements
            .iter()
            .try_for_each(|element| output::line(&output::quoted(element))),
        Some(value) => output::line(&value.to_json().to_string()),
    }
}

/// Parses map field updates from JSON.
fn parse_field_updates(argument: &str) -> Result<Operation, String> {
    let fields: Json = serde_json::from_str(argument).map_err(|e| format!("invalid JSON: {e}"))?;
    let request = Request::from_json(&json!({ "update": fields }));
    request.map(|r| r.operation).map_err(|e| e.to_string())
}
