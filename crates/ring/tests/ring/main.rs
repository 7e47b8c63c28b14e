//! Tests of the public interface: placement (checked by an independent flow computation),
//! alignment, preference lists, alterations of keyspaces, and stored forms.

mod alignment;
mod alterations;
mod clusters;
mod compatibility;
mod forms;
mod machines;
mod oracle;
mod placement;
mod preferences;
mod release_gate;
