//! Finds "did you mean" suggestions for misspelled names.

/// The candidate with the smallest edit distance to `name`, ignoring case, if that distance is at most
/// `max_distance`. The first of equally near candidates wins.
pub fn nearest<'a>(
    name: &str,
    candidates: impl IntoIterator<Item = &'a str>,
    max_distance: usize,
) -> Option<&'a str> {
    let name = name.to_lowercase();
    let length = name.chars().count();
    let distance = |candidate: &'a str| {
        let other = candidate.to_lowercase();
        if length.abs_diff(other.chars().count()) > max_distance {
            return None;
        }
        let distance = strsim::levenshtein(&name, &other);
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
