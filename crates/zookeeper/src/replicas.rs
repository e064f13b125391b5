//! Checks whether the servers of an ensemble have the same data, by comparing their responses to `hash`. It
//! is pure.

use std::collections::HashMap;

/// The number of transactions whose digests several servers reported, and the number of those whose digests
/// all match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DigestComparison {
    /// Transactions that more than one server told of.
    pub zxids: u64,
    /// Those with the same digest everywhere.
    pub equal: u64,
}

impl DigestComparison {
    /// The equal ones in a hundred; `None`: nothing could be compared.
    pub fn percent(self) -> Option<f64> {
        (self.zxids > 0).then(|| 100.0 * self.equal as f64 / self.zxids as f64)
    }
}

/// Compares what servers say: each its zxids with their digests.
pub fn compare_digests(told: &[HashMap<u64, i64>]) -> DigestComparison {
    let mut compared = DigestComparison { zxids: 0, equal: 0 };
    let mut all: Vec<u64> = told.iter().flat_map(|server| server.keys().copied()).collect();
    all.sort_unstable();
    all.dedup();
    for zxid in all {
        let digests: Vec<i64> = told.iter().filter_map(|server| server.get(&zxid).copied()).collect();
        if digests.len() > 1 {
            compared.zxids += 1;
            compared.equal += u64::from(digests.iter().all(|digest| *digest == digests[0]));
        }
    }
    compared
}

/// The answer to `hash`: a line `zxid: digest` for each of the last transactions whose number is a multiple of 128; the zxid in hexadecimal,
/// the digest a signed number.
pub fn read_digests(answer: &str) -> Option<HashMap<u64, i64>> {
    let line = |line: &str| {
        let (zxid, digest) = line.split_once(':')?;
        Some((u64::from_str_radix(zxid.trim(), 16).ok()?, digest.trim().parse().ok()?))
    };
    answer.lines().filter(|text| !text.trim().is_empty()).map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_equal_where_they_can_be_compared() {
        let server = |pairs: &[(u64, i64)]| pairs.iter().copied().collect::<HashMap<_, _>>();
        let two = [server(&[(1, 5), (2, 6), (3, 7)]), server(&[(2, 6), (3, 8), (4, 9)])];
        let compared = compare_digests(&two);
        assert_eq!((compared, compared.percent()), (DigestComparison { zxids: 2, equal: 1 }, Some(50.0)));
        assert_eq!(compare_digests(&[server(&[(1, 5)]), server(&[(2, 5)])]).percent(), None);
    }

    #[test]
    fn answers_are_read() {
        assert_eq!(read_digests("10: 255\n1f: -7\n"), Some(HashMap::from([(16, 255), (31, -7)])));
        assert_eq!(read_digests("hash is not executed because it is not in the whitelist."), None);
    }
}
