//! Tests of the public interface: placement (checked by an independent flow computation),
//! preference lists, alterations of replica sets, and stored forms.

mod alterations;
mod clusters;
mod forms;
mod judge;
mod machines;
mod placement;
mod preferences;
mod release_gate;
