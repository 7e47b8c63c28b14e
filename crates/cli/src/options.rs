//! Arguments that several commands share.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_protocol::{
    Condition, Lifetime, Options, Quorum, TIMEOUT_MAX, TtlError, parse_duration,
};

use crate::failure::Failure;

const DAY: Duration = Duration::from_secs(86_400);

/// The cluster that a command talks to.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Cluster")]
pub(crate) struct ClusterArgs {
    /// The cluster's client.toml, which `quorate init` writes [default: that of the running
    /// `quorate dev`]
    #[arg(long, value_name = "FILE", env = "QUORATE_CONFIG")]
    pub(crate) config: Option<PathBuf>,

    /// The QUIC address of a node, instead of those in client.toml; may be repeated or have
    /// several, separated by commas
    #[arg(
        long = "endpoint",
        alias = "endpoints",
        value_name = "HOST:PORT",
        env = "QUORATE_ENDPOINT",
        value_delimiter = ','
    )]
    pub(crate) endpoints: Vec<String>,

    /// The region to send requests to, instead of the one in client.toml [default: that of the
    /// first endpoint; for a gateway, the nearest]
    #[arg(long, value_name = "REGION", env = "QUORATE_REGION")]
    pub(crate) client_region: Option<String>,
}

/// The location of the CA's key.
#[derive(Args, Clone, Debug)]
pub(crate) struct CaArgs {
    /// The directory of the cluster's CA, or the cluster's directory that contains it [default: the
    /// directory of client.toml]
    #[arg(id = "ca", long = "ca", value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl CaArgs {
    /// The directory that should contain the key.
    pub(crate) fn dir(&self, cluster: &ClusterArgs) -> Result<PathBuf, Failure> {
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None => {
                let file = cluster.file()?;
                file.parent().unwrap_or(Path::new("")).to_owned()
            }
        };
        let within = dir.join("ca");
        let dir = if within.is_dir() { within } else { dir };
        let certificate = dir.join("ca.pem");
        if matches!(certificate.try_exists(), Ok(false)) {
            return Err(Failure::new(format!(
                "CA not found: {} does not exist; pass the CA's directory with --ca",
                certificate.display()
            )));
        }
        Ok(dir)
    }
}

/// The read quorums of a request.
#[derive(Args, Clone, Copy, Debug, Default)]
#[command(next_help_heading = "Quorums: a number, one, quorum, all, local_quorum or each_quorum")]
pub(crate) struct ReadArgs {
    /// Replicas that must respond
    #[arg(long, value_name = "QUORUM")]
    pub(crate) r: Option<Quorum>,

    /// How many of these must be primaries
    #[arg(long, value_name = "QUORUM")]
    pub(crate) pr: Option<Quorum>,
}

/// The write quorums of a request.
#[derive(Args, Clone, Copy, Debug, Default)]
#[command(next_help_heading = "Quorums: a number, one, quorum, all, local_quorum or each_quorum")]
pub(crate) struct WriteArgs {
    /// Replicas that must acknowledge the write
    #[arg(long, value_name = "QUORUM")]
    pub(crate) w: Option<Quorum>,

    /// How many of these must be primaries
    #[arg(long, value_name = "QUORUM")]
    pub(crate) pw: Option<Quorum>,

    /// How many of these must have the write on disk
    #[arg(long, value_name = "QUORUM")]
    pub(crate) dw: Option<Quorum>,
}

/// The condition of a write.
#[derive(Args, Clone, Debug, Default)]
#[command(
    next_help_heading = "Conditions: a read quorum checks the condition first, and nothing changes \
                         if it does not hold"
)]
#[group(multiple = false)]
pub(crate) struct ConditionArgs {
    /// Only if the key has no value
    #[arg(long)]
    if_absent: bool,

    /// Only if the key has a value; all siblings are replaced
    #[arg(long)]
    if_present: bool,

    /// Only if the key has a single value with this dot, as `get -o json` shows it; several dots
    /// may be given, separated by commas
    #[arg(long, value_name = "DOT", value_delimiter = ',')]
    if_match: Vec<String>,
}

impl ConditionArgs {
    /// The condition, if one was given.
    pub(crate) fn condition(self) -> Option<Condition> {
        if self.if_absent {
            Some(Condition::Absent)
        } else if self.if_present {
            Some(Condition::Present)
        } else if self.if_match.is_empty() {
            None
        } else {
            Some(Condition::Dots(self.if_match))
        }
    }
}

/// The time to live that a write sets.
#[derive(Args, Clone, Copy, Debug, Default)]
#[group(multiple = false)]
pub(crate) struct TtlArgs {
    /// How long the value lives from now on, from 1s to 10 years, or none for no expiry [default
    /// for new values: the bucket's ttl]
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    ttl: Option<Lifetime>,

    /// Like --ttl, but only if the command creates the value; one that exists keeps its expiry time
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl_if_new: Option<Duration>,
}

impl TtlArgs {
    /// The time to live, if one was given.
    pub(crate) fn lifetime(self) -> Option<Lifetime> {
        let if_new = |ttl: Duration| Lifetime::MsIfNew(ttl.as_millis() as u64);
        self.ttl.or(self.ttl_if_new.map(if_new))
    }
}

/// Whether a read also changes when the value expires.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct TouchArgs {
    /// Also keep the value for at least this time from now on
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    pub(crate) touch: Option<Duration>,
}

impl ReadArgs {
    /// Whether any of them was given.
    pub(crate) fn any(self) -> bool {
        self.r.is_some() || self.pr.is_some()
    }

    /// Sets these values in a request's options.
    pub(crate) fn into_options(self, options: Options) -> Options {
        Options {
            r: self.r,
            pr: self.pr,
            ..options
        }
    }
}

impl WriteArgs {
    /// Sets these values in a request's options.
    pub(crate) fn into_options(self, options: Options) -> Options {
        Options {
            w: self.w,
            pw: self.pw,
            dw: self.dw,
            ..options
        }
    }
}

/// How long certificates are valid.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct ValidityArgs {
    /// How long the certificate is valid, such as 90d; use it only if certificates are renewed, by
    /// a node with `ca_dir` or by a timer that runs `quorate certificates renew` [default: the
    /// cluster's certificate lifetime, which `init` sets to this value or to ten years]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    validity: Option<Duration>,

    /// Allow less than a day
    #[arg(long, requires = "validity")]
    short_lived: bool,
}

impl ValidityArgs {
    /// The validity. `None` means the cluster's certificate lifetime.
    ///
    /// # Errors
    /// If it is less than a day and `--short-lived` is not set. `3m` means three minutes. If a user
    /// writes it for three months, the certificates expire before the cluster is in use.
    pub(crate) fn valid(self) -> Result<Option<Duration>, Failure> {
        match self.validity {
            Some(valid) if valid.as_secs() == 0 => Err(Failure::Usage(
                "--validity is too short: the certificate would expire at once; use at least 1s"
                    .to_owned(),
            )),
            Some(valid) if valid < DAY && !self.short_lived => {
                let s = valid.as_secs();
                let units = [(3_600, "h"), (60, "min")];
                let whole = units.into_iter().find(|(unit, _)| s % unit == 0);
                let (unit, name) = whole.unwrap_or((1, "s"));
                Err(Failure::Usage(format!(
                    "--validity says {} {name}, but no connection to a node is possible after its \
                     certificate has expired: write 90d or 3months, or add --short-lived if you \
                     mean it",
                    s / unit
                )))
            }
            valid => Ok(valid),
        }
    }
}

/// The timeout of one request.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct TimeoutArgs {
    /// How long the request may take [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = request_timeout)]
    pub(crate) timeout: Option<Duration>,
}

/// Parses a duration: `250ms`, `2s`, `1h30m`, or a number of seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| format!("{error}: write it as 250ms, 2s or 1h30m"))
}

/// Parses a time to live: a duration, or `none`.
pub(crate) fn lifetime(text: &str) -> Result<Lifetime, String> {
    Lifetime::parse(text).map_err(|why| match why {
        TtlError::Malformed => format!("write {why}"),
        TtlError::OutOfBounds => why.to_string(),
    })
}

/// Parses a time to live that cannot be `none`.
fn ttl(text: &str) -> Result<Duration, String> {
    let ms = Lifetime::parse_ms(text).map_err(|why| match why {
        TtlError::Malformed => "write a duration such as 90s, 12h or 30d".to_owned(),
        TtlError::OutOfBounds => why.to_string(),
    });
    ms.map(Duration::from_millis)
}

/// Parses the timeout of a request.
pub(crate) fn request_timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration(text)?;
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        return Err(format!(
            "the timeout of a request must be more than 0 and at most {}",
            humantime::format_duration(TIMEOUT_MAX)
        ));
    }
    Ok(timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_in_seconds_unless_they_have_a_unit() {
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("2s"), Ok(Duration::from_secs(2)));
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(duration("5"), Ok(Duration::from_secs(5)));
        assert!(duration("soon").unwrap_err().contains("250ms"));
        assert!(request_timeout("0s").is_err());
        assert!(request_timeout("6m").is_err());
    }

    #[test]
    fn a_validity_below_a_day_needs_the_flag_short_lived() {
        let valid = |text, short_lived| {
            let valid = Some(duration(text).unwrap());
            let told = ValidityArgs {
                validity: valid,
                short_lived,
            }
            .valid();
            told.map_err(|failure| failure.to_string())
        };
        for (text, understood) in [
            ("3m", "3 min,"),
            ("12h", "12 h,"),
            ("90s", "90 s,"),
            ("1s", "1 s,"),
        ] {
            let why = valid(text, false).unwrap_err();
            assert!(why.contains(understood), "{why}");
            assert_eq!(valid(text, true), Ok(Some(duration(text).unwrap())));
        }
        assert!(valid("0s", true).unwrap_err().contains("too short"));
        assert_eq!(valid("1d", false), Ok(Some(DAY)));
        assert!(valid("3months", false).unwrap() > Some(90 * DAY));
    }
}
