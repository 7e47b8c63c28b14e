//! Tests of the public interface: placement (checked by an independent flow computation),
//! preference lists, alterations of keyspaces, and stored forms.

mod alterations;
mod clusters;
mod forms;
mod machines;
mod oracle;
mod placement;
mod preferences;
mod release_gate;
