use super::Records;
use crate::api::Output;
use crate::config::Limits;
use crate::replica::rows::expiry_index::position_for_expiry;
use crate::replica::tests::key_ref;

#[test]
fn only_an_earlier_expiry_time_rewinds_the_sweep() {
    let mut records = Records::new(&Limits::default());
    records.set_sweep_position(position_for_expiry(100).to_vec());
    records.rewind_sweep(&[200]);
    assert_eq!(records.sweep_position(), position_for_expiry(100));
    records.rewind_sweep(&[200, 50]);
    assert_eq!(records.sweep_position(), position_for_expiry(50));
}

#[test]
fn every_generation_of_a_bucket_with_listeners_has_notifications() {
    let mut records = Records::new(&Limits::default());
    let bucket = key_ref("").bucket;
    records.notify_changed(bucket, b"unheard");
    records.listen_to(["cart"].into_iter());
    records.notify_changed(bucket.with_generation(3), b"ada");
    let mut out = Vec::new();
    records.report_changes(&mut out);
    assert!(
        matches!(&out[..], [Output::Changed(_, key)] if key == "ada"),
        "{out:?}"
    );
}
