//! Finds "did you mean" suggestions for misspelled names.

/// The candidate with the smallest edit distance to `name`, ignoring case, if that distance is at most
/// `max_distance`. The first of equally near candidates wins.
pub fn nearest<'a>(
    name: &str,
    candidates: impl IntoIterator<Item = &'a str>,
    max_distance: usize,
) -> Option<&'a str> {
    let letters = |text: &str| text.to_lowercase().chars().collect::<Vec<_>>();
    let name = letters(name);
    let distance = |candidate: &'a str| {
        let other = letters(candidate);
        if name.len().abs_diff(other.len()) > max_distance {
            return None;
        }
        let distance = edit_distance(&name, &other);
        (distance <= max_distance).then_some((distance, candidate))
    };
    let near = candidates.into_iter().filter_map(distance);
    near.min_by_key(|(distance, _)| *distance).map(|(_, candidate)| candidate)
}

/// The sentence ` Did you mean 'kafka'?` for an option value that resembles one of `values`.
pub fn did_you_mean<'a>(value: &str, values: impl IntoIterator<Item = &'a str>) -> Option<String> {
    // Two swapped letters have a distance of 2.
    nearest(value, values, 2).map(|near| format!(" Did you mean '{near}'?"))
}

/// The Levenshtein distance.
fn edit_distance(a: &[char], b: &[char]) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, ca) in a.iter().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, cb) in b.iter().enumerate() {
            let substituted = diagonal + usize::from(ca != cb);
            diagonal = row[j + 1];
            row[j + 1] = substituted.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}
