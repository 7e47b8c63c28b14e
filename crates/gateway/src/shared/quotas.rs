//! Rate limiting with token buckets: requests and bytes per second for each credential.
//!
//! Each credential has two token buckets, which refill continuously and hold at most one second's
//! worth of tokens. A request is rejected while either bucket is empty.
//!
//! Values are charged after they are read, and other bodies as they are transferred, because their
//! size is not known in advance. A token bucket can therefore go negative, and a value larger than
//! the limit still gets through. General-purpose rate limiters, such as the `governor` crate, must
//! know the cost before the transfer.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_access::ThrottledClients;

use super::limits::Limits;

/// The rate limits, and each credential's remaining quota.
#[derive(Debug)]
pub struct Quotas {
    throttled_clients: ThrottledClients,
    requests: Rate,
    bytes: Rate,
    /// The remaining quotas, keyed by credential name. Only valid credentials get an entry, which
    /// bounds the map.
    left: Mutex<BTreeMap<String, QuotaBalance>>,
}

/// The error for a credential that has exceeded a rate limit. Each protocol reports it in its own
/// way.
#[derive(Clone, Copy, Debug)]
pub struct QuotaExceeded {
    /// The name of the setting whose limit was exceeded.
    pub setting: &'static str,
    /// How long until the token bucket covers the request.
    pub wait: Duration,
}

/// A rate per second. `None` means no limit.
#[derive(Clone, Copy, Debug)]
struct Rate(Option<f64>);

/// A credential's remaining quota.
#[derive(Debug)]
struct QuotaBalance {
    requests: f64,
    bytes: f64,
    /// When `requests` and `bytes` were last refilled.
    at: Instant,
}

impl Rate {
    /// Creates a rate. A `per_second` of 0 means no limit.
    fn new(per_second: usize) -> Rate {
        Rate((per_second > 0).then_some(per_second as f64))
    }

    /// The token bucket balance after more time has elapsed.
    fn refill(self, balance: f64, elapsed: Duration) -> f64 {
        self.0.map_or(balance, |rate| {
            (balance + rate * elapsed.as_secs_f64()).min(rate.max(1.0))
        })
    }

    /// How long until the token bucket covers one request or byte. `None` if it already does.
    fn wait(self, balance: f64) -> Option<Duration> {
        let rate = self.0?;
        (balance < 1.0).then(|| Duration::from_secs_f64((1.0 - balance) / rate))
    }
}

impl Quotas {
    /// Creates the rate limiter for `limits`. Token buckets start full.
    #[must_use]
    pub fn new(limits: &Limits) -> Arc<Quotas> {
        Arc::new(Quotas {
            throttled_clients: limits.throttled_clients.clone(),
            requests: Rate::new(limits.requests_per_second_max),
            bytes: Rate::new(limits.bytes_per_second_max),
            left: Mutex::default(),
        })
    }

    /// Waits until the credential's token buckets admit one request, and charges it.
    pub(crate) async fn wait(&self, credential: &str) {
        while let Err(QuotaExceeded { wait, .. }) = self.admit(credential) {
            tokio::time::sleep(wait).await;
        }
    }

    /// Charges one request. Rejects it if the credential has used up a token bucket.
    pub(crate) fn admit(&self, credential: &str) -> Result<(), QuotaExceeded> {
        self.try_admit(credential, 0).inspect_err(|exceeded| {
            self.throttled_clients
                .record_limit_hit(credential, exceeded.setting)
        })
    }

    /// Charges one request of `size` bytes.
    ///
    /// # Errors
    /// If the credential has used up a token bucket. Nothing is charged or reported then.
    pub fn try_admit(&self, credential: &str, size: usize) -> Result<(), QuotaExceeded> {
        let mut balances = self.lock();
        let balance = self.refilled_balance(&mut balances, credential, Instant::now());
        let requests = self.requests.wait(balance.requests);
        let bytes = self.bytes.wait(balance.bytes);
        if requests.is_none() && bytes.is_none() {
            balance.requests -= 1.0;
            balance.bytes -= size as f64;
            return Ok(());
        }
        let (setting, wait) = if bytes > requests {
            ("http_bytes_per_second_max", bytes)
        } else {
            ("http_requests_per_second_max", requests)
        };
        let wait = wait.unwrap_or_default();
        Err(QuotaExceeded { setting, wait })
    }

    /// Charges a batch for every operation but the first, which `admit` has already charged.
    /// Rejects the batch if other requests have used up the token bucket since.
    pub(crate) fn charge_requests(
        &self,
        credential: &str,
        count: usize,
    ) -> Result<(), QuotaExceeded> {
        let mut balances = self.lock();
        let balance = self.refilled_balance(&mut balances, credential, Instant::now());
        if self.requests.0.is_some() && balance.requests < 0.0 {
            let wait = self.requests.wait(balance.requests).unwrap_or_default();
            let setting = "http_requests_per_second_max";
            self.throttled_clients.record_limit_hit(credential, setting);
            return Err(QuotaExceeded { setting, wait });
        }
        balance.requests -= count as f64;
        Ok(())
    }

    /// Whether a bandwidth limit is configured.
    pub(crate) fn has_bandwidth_limit(&self) -> bool {
        self.bytes.0.is_some()
    }

    /// Charges transferred bytes, even beyond the limit.
    pub fn charge_bytes(&self, credential: &str, count: usize) {
        let Some(rate) = self.bytes.0 else {
            return;
        };
        let mut balances = self.lock();
        // Fast path: apply a small charge without refilling the token bucket first, which saves a
        // clock read. The next refill may cancel out the charge, but that loses less than a
        // millisecond's worth of the rate.
        if (count as f64) < rate / 1_000.0
            && let Some(balance) = balances.get_mut(credential)
        {
            balance.bytes -= count as f64;
            return;
        }
        self.refilled_balance(&mut balances, credential, Instant::now())
            .bytes -= count as f64;
    }

    fn refilled_balance<'a>(
        &self,
        balances: &'a mut BTreeMap<String, QuotaBalance>,
        credential: &str,
        now: Instant,
    ) -> &'a mut QuotaBalance {
        if !balances.contains_key(credential) {
            let full = |rate: Rate| rate.0.unwrap_or_default().max(1.0);
            let balance = QuotaBalance {
                requests: full(self.requests),
                bytes: full(self.bytes),
                at: now,
            };
            balances.insert(credential.to_owned(), balance);
        }
        let balance = balances.get_mut(credential).expect("it was just added");
        let elapsed = now.saturating_duration_since(balance.at);
        balance.requests = self.requests.refill(balance.requests, elapsed);
        balance.bytes = self.bytes.refill(balance.bytes, elapsed);
        balance.at = now;
        balance
    }

    /// Simulates the passage of time, by moving the credential's last update into the past.
    #[cfg(test)]
    pub(crate) fn advance_time(&self, credential: &str, time: Duration) {
        self.lock().get_mut(credential).unwrap().at -= time;
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, QuotaBalance>> {
        // Nothing panics under this lock.
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quotas(requests: usize, bytes: usize) -> Arc<Quotas> {
        Quotas::new(&Limits {
            requests_per_second_max: requests,
            bytes_per_second_max: bytes,
            ..Limits::default()
        })
    }

    #[test]
    fn each_credential_has_its_own_token_bucket() {
        let quotas = quotas(2, 0);
        assert!(quotas.admit("a").is_ok() && quotas.admit("a").is_ok());
        assert!(quotas.admit("a").is_err());
        assert!(quotas.admit("b").is_ok());
        quotas.advance_time("a", Duration::from_secs(60));
        assert!(quotas.admit("a").is_ok() && quotas.admit("a").is_ok());
        assert!(quotas.admit("a").is_err(), "it holds one second's worth");
    }

    #[test]
    fn zero_means_no_limit() {
        let quotas = quotas(0, 0);
        assert!((0..1000).all(|_| quotas.admit("a").is_ok()));
    }
}
