//! The aggregate functions that only the PostgreSQL dialect has.
//!
//! Invariant: a function's identity is part of operator uids, and never changes.

/// An aggregate function with its constant arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PostgresAggregate {
    /// A statistic of two DOUBLE arguments, y and x.
    Regression(Statistic),
    /// A bitwise operation on integers.
    Bits(BitOperation),
    /// `percentile_disc`: the first value that at least `fraction` of the values precede or equal.
    PercentileDisc { fraction: Fraction, is_descending: bool },
    /// `mode`: the most frequent value. Ties go to the first value in sort order.
    Mode { is_descending: bool },
}

/// The fraction of a percentile. It is held as bits, so that functions can be compared and hashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fraction(u64);

impl Fraction {
    pub fn new(value: f64) -> Self {
        Self(value.to_bits())
    }

    pub fn value(self) -> f64 {
        f64::from_bits(self.0)
    }
}

/// A statistic of pairs of numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Statistic {
    Correlation,
    PopulationCovariance,
    SampleCovariance,
    MeanX,
    MeanY,
    Intercept,
    Slope,
    RSquared,
    SquaresX,
    SquaresY,
    Products,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BitOperation {
    And,
    Or,
    Xor,
}

/// The functions without constant arguments, by their lower-case names.
const NAMED: &[(&str, PostgresAggregate)] = &[
    ("corr", PostgresAggregate::Regression(Statistic::Correlation)),
    ("covar_pop", PostgresAggregate::Regression(Statistic::PopulationCovariance)),
    ("covar_samp", PostgresAggregate::Regression(Statistic::SampleCovariance)),
    ("regr_avgx", PostgresAggregate::Regression(Statistic::MeanX)),
    ("regr_avgy", PostgresAggregate::Regression(Statistic::MeanY)),
    ("regr_intercept", PostgresAggregate::Regression(Statistic::Intercept)),
    ("regr_slope", PostgresAggregate::Regression(Statistic::Slope)),
    ("regr_r2", PostgresAggregate::Regression(Statistic::RSquared)),
    ("regr_sxx", PostgresAggregate::Regression(Statistic::SquaresX)),
    ("regr_syy", PostgresAggregate::Regression(Statistic::SquaresY)),
    ("regr_sxy", PostgresAggregate::Regression(Statistic::Products)),
    ("bit_and", PostgresAggregate::Bits(BitOperation::And)),
    ("bit_or", PostgresAggregate::Bits(BitOperation::Or)),
    ("bit_xor", PostgresAggregate::Bits(BitOperation::Xor)),
];

impl PostgresAggregate {
    /// Looks up a function by its lower-case name. Functions that take constant arguments or a sort order are
    /// not included.
    pub fn named(name: &str) -> Option<Self> {
        NAMED.iter().find(|(known, _)| *known == name).map(|(_, function)| *function)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::PercentileDisc { .. } => "percentile_disc",
            Self::Mode { .. } => "mode",
            Self::Regression(_) | Self::Bits(_) => {
                let entry = NAMED.iter().find(|(_, function)| *function == self);
                entry.expect("a function without constants is bound by its name").0
            }
        }
    }

    /// Whether the accumulator stores each distinct value of its group.
    pub fn stores_values(self) -> bool {
        matches!(self, Self::PercentileDisc { .. } | Self::Mode { .. })
    }

    /// The function's text in operator uids, which ends with a space.
    pub(crate) fn identity(self) -> String {
        let direction = |is_descending| if is_descending { "desc" } else { "asc" };
        let constants = match self {
            Self::PercentileDisc { fraction, is_descending } => {
                format!("{} {}", fraction.value(), direction(is_descending))
            }
            Self::Mode { is_descending } => direction(is_descending).to_owned(),
            Self::Regression(_) | Self::Bits(_) => String::new(),
        };
        format!("postgres {}[{constants}] ", self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identities_have_their_stored_texts() {
        for (name, function) in NAMED {
            assert_eq!(function.identity(), format!("postgres {name}[] "));
        }
        let percentile =
            PostgresAggregate::PercentileDisc { fraction: Fraction::new(0.25), is_descending: true };
        assert_eq!(percentile.identity(), "postgres percentile_disc[0.25 desc] ");
        assert_eq!(PostgresAggregate::Mode { is_descending: false }.identity(), "postgres mode[asc] ");
    }
}
