//! Explores the model within the bounds given as arguments, and prints a counter-example if there
//! is one:
//!
//! ```text
//! cargo run --profile checked -p quorate-model --example explore -- writes=2 puts=1 \
//!     faults=rollback,replacement at-most=2 contexts=any \
//!     interleaved=exchanges,rounds without=WritesPassRecovery seconds=60 threads=2
//! ```
//!
//! All arguments are optional. The defaults are `writes=2 puts=2 moves=0 at-most=1 contexts=fresh
//! large-tombstones=false repairs=0 order=breadth seconds=600 threads=1`, with all faults. No
//! operation is interleaved and no rule is left out by default. `order=depth` needs a tenth of the
//! memory, but its counter-examples are not the shortest.

use std::time::Duration;

use quorate_model::explore::{Bounds, ContextPolicy, InterleavingOptions};
use quorate_model::rules::{Defect, Rules};
use quorate_model::run::{SearchOrder, explore};
use quorate_model::world::{Fault, MAX_WRITES};

fn main() {
    match run() {
        Ok(()) => {}
        Err(word) => {
            eprintln!("invalid argument: {word}; see examples/explore.rs");
            std::process::exit(2);
        }
    }
}

fn run() -> Result<(), String> {
    let mut bounds = Bounds::small();
    let mut order = SearchOrder::Breadth;
    let mut seconds = 600;
    let mut threads = 1;
    for word in std::env::args().skip(1) {
        let (name, value) = word.split_once('=').ok_or(&word)?;
        let number = || value.parse::<u32>().map_err(|_| word.clone());
        let list = || value.split(',').filter(|name| !name.is_empty());
        match name {
            "writes" => bounds.writes = (number()? as usize).min(MAX_WRITES),
            "puts" => bounds.puts = number()?,
            "moves" => bounds.moves = number()?.min(9) as u8,
            "at-most" => bounds.faults_max = number()?,
            "repairs" => bounds.repairs = number()?.min(9) as u8,
            "large-tombstones" => {
                bounds.large_tombstones = value.parse().map_err(|_| word.clone())?;
            }
            "seconds" => seconds = number()?,
            "threads" => threads = number()?,
            "order" => {
                order = match value {
                    "breadth" => SearchOrder::Breadth,
                    "depth" => SearchOrder::Depth,
                    _ => return Err(word),
                }
            }
            "contexts" => {
                bounds.contexts = match value {
                    "fresh" => ContextPolicy::Fresh,
                    "any" => ContextPolicy::Any,
                    _ => return Err(word),
                }
            }
            "faults" => {
                let named = |name| {
                    let found = Fault::ALL.into_iter().find(|f| f.name() == name);
                    found.ok_or(word.clone())
                };
                bounds.faults = list().map(named).collect::<Result<_, _>>()?;
            }
            "interleaved" => {
                bounds.interleaved = InterleavingOptions::default();
                for name in list() {
                    match name {
                        "exchanges" => bounds.interleaved.exchanges = true,
                        "checks" => bounds.interleaved.checks = true,
                        "rounds" => bounds.interleaved.rounds = true,
                        _ => return Err(word.clone()),
                    }
                }
            }
            "without" => {
                let named = |name| {
                    let found = Defect::ALL.into_iter().find(|d| format!("{d:?}") == name);
                    found.ok_or(word.clone())
                };
                let defects: Vec<Defect> = list().map(named).collect::<Result<_, _>>()?;
                bounds.rules = Rules::without(&defects);
            }
            _ => return Err(word),
        }
    }
    let explored = explore(
        &bounds,
        order,
        threads as usize,
        Duration::from_secs(seconds.into()),
    );
    if let Some(found) = &explored.found {
        println!("{found}");
    }
    println!("{explored}");
    Ok(())
}
