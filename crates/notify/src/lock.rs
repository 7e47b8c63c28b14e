//! Wakes the waiter of a lock. The HTTP gateway and the Rust client both wait here.

use std::time::Duration;

use quorate_protocol::{KeyContent, LockContention, LockRecord};
use tokio::time::timeout;

use crate::cursor::Event;
use crate::watches::Watch;

impl Watch {
    /// Waits until the client `id` should repeat its request for the lock whose key this watches:
    /// when its predecessor has left, or after `busy.retry_after_ms`. A lost notification or a
    /// failed watch only delays the client until then. Returns whether the predecessor has left.
    pub async fn wait_for_lock(&mut self, id: &str, busy: &LockContention) -> bool {
        let advanced = async {
            while let Some(predecessor) = &busy.predecessor
                && let Ok(event) = self.next().await
            {
                if record_in(&event).is_some_and(|record| record.has_advanced(id, predecessor)) {
                    return;
                }
            }
            std::future::pending().await
        };
        let retry_after = Duration::from_millis(busy.retry_after_ms.into());
        timeout(retry_after, advanced).await.is_ok()
    }
}

fn record_in(event: &Event) -> Option<LockRecord> {
    let Event::Key(_, Some(snapshot)) = event else {
        return None;
    };
    let KeyContent::Values { siblings, .. } = &snapshot.content else {
        return None;
    };
    let data = &siblings.first()?.value.data;
    (data.len() <= LockRecord::BYTES_MAX).then(|| serde_json::from_slice(data).ok())?
}
