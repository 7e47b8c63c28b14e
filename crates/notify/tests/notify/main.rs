//! Tests of the state machines. `quorate-testing` and the simulator run them with real nodes.

mod backlogs;
mod budgets;
mod watcher;
