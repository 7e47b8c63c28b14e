//! Percentiles of measurements.

/// Sorted measurements. Create it with `collect`.
#[derive(Clone, Debug)]
pub struct Distribution(Vec<f64>);

impl Distribution {
    /// Returns the value at a percentile from 0 to 100, without interpolation. It is infinite if
    /// there are no values, so that a run without a successful request misses its latency target.
    pub fn percentile(&self, percent: f64) -> f64 {
        if self.0.is_empty() {
            return f64::INFINITY;
        }
        let rank = (self.0.len() as f64 * percent / 100.0) as usize;
        self.0[rank.min(self.0.len() - 1)]
    }

    /// Returns the median, or the upper of the two middle values.
    pub fn median(&self) -> f64 {
        self.percentile(50.0)
    }

    /// Returns the smallest value.
    pub fn min(&self) -> f64 {
        self.percentile(0.0)
    }

    /// Returns the largest value.
    pub fn max(&self) -> f64 {
        self.percentile(100.0)
    }

    /// Returns the percentage of the values that exceed `limit`.
    pub fn percent_above(&self, limit: f64) -> f64 {
        let above = self.0.iter().filter(|value| **value > limit).count();
        100.0 * above as f64 / self.0.len() as f64
    }
}

impl FromIterator<f64> for Distribution {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Distribution {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_unstable_by(f64::total_cmp);
        Distribution(values)
    }
}
