//! Waiting for a contended lock, shared by the HTTP gateway and the Rust client.

use std::time::Duration;

use quorate_protocol::{KeyContent, LockContention, LockRecord};
use tokio::time::timeout;

use crate::cursor::Event;
use crate::watches::Watch;

impl Watch {
    /// Waits until client `id` should retry its request for the lock on the watched key: when its
    /// predecessor has left the queue, or after `busy.retry_after_ms`. A lost notification or a
    /// failed watch only delays the client until that timeout. Returns whether the predecessor has
    /// left.
    pub async fn wait_for_lock(&mut self, id: &str, busy: &LockContention) -> bool {
        let advanced = async {
            while let Some(predecessor) = &busy.predecessor
                && let Ok(event) = self.next().await
            {
                if decode_lock_record(&event)
                    .is_some_and(|record| record.has_advanced(id, predecessor))
                {
                    return;
                }
            }
            std::future::pending().await
        };
        let retry_after = Duration::from_millis(busy.retry_after_ms.into());
        timeout(retry_after, advanced).await.is_ok()
    }
}

fn decode_lock_record(event: &Event) -> Option<LockRecord> {
    let Event::Key(_, Some(snapshot)) = event else {
        return None;
    };
    let KeyContent::Values { siblings, .. } = &snapshot.content else {
        return None;
    };
    let data = &siblings.first()?.value.data;
    (data.len() <= LockRecord::BYTES_MAX).then(|| serde_json::from_slice(data).ok())?
}
