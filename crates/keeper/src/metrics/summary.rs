//! A compact summary of many measurements: count, sum, minimum, maximum, and a sample for percentiles.

/// Sample size of a summary that reports percentiles, as in ZooKeeper.
const DETAILED_SAMPLES: usize = 4096;
/// Sample size of a summary that reports only the median.
const BASIC_SAMPLES: usize = 128;

/// A distribution of measurements. Recording a value takes no lock, and does not allocate once the sample is
/// full.
#[derive(Debug, Clone, Default)]
pub struct Summary<const DETAILED: bool = false> {
    count: u64,
    sum: u64,
    min: u64,
    max: u64,
    /// A uniform sample (Vitter's algorithm R).
    samples: Vec<u32>,
    /// The state of the random number generator for sampling.
    random: u64,
}

/// A summary that reports percentiles, rather than only the median.
pub(super) type DetailedSummary = Summary<true>;

/// A snapshot of a summary.
#[derive(Debug, Clone, Default, PartialEq)]
#[allow(missing_docs)]
pub struct SummarySnapshot {
    pub count: u64,
    pub sum: u64,
    pub min: u64,
    pub max: u64,
    /// Whether percentiles are reported, rather than only the median.
    pub detailed: bool,
    /// The sampled measurements, in ascending order.
    pub samples: Vec<u32>,
}

impl<const DETAILED: bool> Summary<DETAILED> {
    /// Records a measurement.
    pub fn add(&mut self, value: u64) {
        self.min = if self.count == 0 { value } else { self.min.min(value) };
        self.max = self.max.max(value);
        self.count += 1;
        self.sum = self.sum.saturating_add(value);

        let sample = u32::try_from(value).unwrap_or(u32::MAX);
        let limit = if DETAILED { DETAILED_SAMPLES } else { BASIC_SAMPLES };
        if self.samples.len() < limit {
            self.samples.push(sample);
            return;
        }

        // A Weyl sequence with a multiplicative mix (as in wyrand) is random enough for sampling.
        self.random = self.random.wrapping_add(0xa076_1d64_78bd_642f);
        let mixed = u128::from(self.random) * u128::from(self.random ^ 0xe703_7ed1_a0b4_28db);
        let random = (mixed >> 64) as u64 ^ mixed as u64;
        if let Ok(index) = usize::try_from(random % self.count)
            && let Some(slot) = self.samples.get_mut(index)
        {
            *slot = sample;
        }
    }

    /// Discards all measurements.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Takes a snapshot of the summary.
    pub(crate) fn figures(&self) -> SummarySnapshot {
        let mut samples = self.samples.clone();
        samples.sort_unstable();
        let Self { count, sum, min, max, .. } = *self;
        SummarySnapshot { count, sum, min, max, detailed: DETAILED, samples }
    }
}

impl SummarySnapshot {
    /// The mean, rounded to four decimal places as in ZooKeeper.
    pub(crate) fn avg(&self) -> f64 {
        match self.count {
            0 => 0.0,
            count => (self.sum as f64 / count as f64 * 10_000.0).round() / 10_000.0,
        }
    }

    /// The quantile at `fraction`, interpolated linearly between samples, or `None` without measurements.
    pub(crate) fn quantile(&self, fraction: f64) -> Option<f64> {
        let first = *self.samples.first()?;
        let last = *self.samples.last()?;
        let position = fraction * (self.samples.len() + 1) as f64;
        let below = position.floor() as usize;
        if below < 1 {
            return Some(first.into());
        }
        match (self.samples.get(below - 1), self.samples.get(below)) {
            (Some(lower), Some(upper)) => {
                let lower = f64::from(*lower);
                let upper = f64::from(*upper);
                Some(lower + position.fract() * (upper - lower))
            }
            _ => Some(last.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_summary_reports_zeros() {
        let figures = DetailedSummary::default().figures();
        assert_eq!((figures.count, figures.sum, figures.min, figures.max, figures.avg()), (0, 0, 0, 0, 0.0));
        assert_eq!(figures.quantile(0.5), None);
    }

    #[test]
    fn summary_reports_min_max_mean_and_quantiles() {
        let mut summary: Summary = Summary::default();
        [5, 3, 9].into_iter().for_each(|value| summary.add(value));
        let figures = summary.figures();
        assert_eq!((figures.count, figures.sum, figures.min, figures.max), (3, 17, 3, 9));
        assert_eq!(figures.avg(), 5.6667);
        assert_eq!(figures.quantile(0.5), Some(5.0));
        assert_eq!(figures.quantile(0.999), Some(9.0));
        summary.reset();
        assert_eq!(summary.figures(), Summary::<false>::default().figures());
    }

    #[test]
    fn the_sample_is_bounded_and_uniform() {
        let mut summary = DetailedSummary::default();
        (0..100_000).for_each(|value| summary.add(value));
        let figures = summary.figures();
        assert_eq!(figures.samples.len(), DETAILED_SAMPLES);
        for fraction in [0.5, 0.95, 0.99] {
            let found = figures.quantile(fraction).unwrap();
            assert!((found - fraction * 100_000.0).abs() < 4_000.0, "{fraction}: {found}");
        }
    }
}
