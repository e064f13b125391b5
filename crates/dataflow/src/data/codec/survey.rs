//! Discovers how a type is encoded, by running its `Deserialize` on synthetic values
//! ([`probe`](super::probe)) and serializing the results again.

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encoder::{Arities, Encoder, VariantName};
use super::probe::{Probe, ProbeAbort, ProbeTrace};
use super::{Shape, Strategy, round_trips};

/// Maximum number of `Deserialize` runs per type. Each enum variant and each rejected sample value takes one
/// run.
const MAX_RUNS: usize = 512;

/// One run of a type's `Deserialize`.
type ProbeRun<'a> = &'a mut dyn FnMut(Probe<'_>) -> Result<(), ProbeAbort>;

/// The result of [`survey`].
pub(super) struct TypeSurvey {
    pub(super) strategy: Strategy,
    pub(super) arities: Arities,
    pub(super) shape: Option<Shape>,
}

/// Returns the shape of `T`, and whether the shape is fully explored. Aliases are not resolved. State
/// fingerprints are computed from the shape, so the result must never change.
pub fn shape_of<T: DeserializeOwned>() -> (Shape, bool) {
    explore(&mut ProbeTrace::default(), &mut |probe| T::deserialize(probe).map(drop))
}

/// Decides how values of `T` are encoded. The positional format is trusted if a sample of every variant
/// survives a round trip.
pub(super) fn survey<T: Serialize + DeserializeOwned>() -> TypeSurvey {
    let mut trace = ProbeTrace::by_name();
    let (mut shape, is_explored) = explore(&mut trace, &mut |probe| T::deserialize(probe).map(drop));

    let mut is_symmetric = true;
    let mut variants = Vec::new();
    let mut arities = Arities::default();
    let is_sampled = is_explored
        && sample(&mut shape, &mut trace, &mut |probe| {
            let value = T::deserialize(probe)?;
            let mut bytes = Vec::new();
            is_symmetric &= value.serialize(&mut Encoder::<false>::new(&mut bytes, &arities)).is_ok()
                && matches!(round_trips::<T>(&bytes, false), Ok(true));
            let mut encoder = Encoder::<true>::new(&mut bytes, &arities);
            encoder.variants = Some(Vec::new());
            is_symmetric &= value.serialize(&mut encoder).is_ok();
            variants.extend(encoder.variants.into_iter().flatten());
            Ok(())
        });

    let mut needs_tags = false;
    let mut has_names = true;
    shape.visit(&mut |shape| match shape {
        Shape::Unsupported => needs_tags = true,
        Shape::Tuple(name, fields) if !name.is_empty() => arities.tuples.push((*name, fields.len())),
        Shape::Enum(name, parts) => {
            has_names &= resolve_aliases(name, parts, &trace, &variants);
            arities.enums.push((*name, parts.len()));
            for (variant, part) in parts {
                if let Shape::Tuple("", fields) = part {
                    arities.tuples.push((*variant, fields.len()));
                }
            }
        }
        _ => {}
    });

    for list in [&mut arities.enums, &mut arities.tuples] {
        list.sort_unstable();
        list.dedup();
    }

    let strategy = match is_sampled && is_symmetric {
        _ if needs_tags => Strategy::Tagged,
        true => Strategy::Trusted,
        false => Strategy::Verified,
    };
    TypeSurvey { strategy, arities, shape: (is_explored && has_names && !needs_tags).then_some(shape) }
}

/// Runs the type's `Deserialize` once. A panic counts as rejecting the synthetic value.
fn run_once(shape: &mut Shape, trace: &mut ProbeTrace, run: ProbeRun<'_>) -> Result<(), ProbeAbort> {
    trace.begin_run();
    catch_unwind(AssertUnwindSafe(|| run(Probe::new(shape, trace)))).unwrap_or(Err(ProbeAbort::Value))
}

/// Probes the type repeatedly until its shape is fully explored, if that is possible.
fn explore(trace: &mut ProbeTrace, run: ProbeRun<'_>) -> (Shape, bool) {
    let mut shape = Shape::Unseen;
    for _ in 0..MAX_RUNS {
        let can_continue = match run_once(&mut shape, trace, run) {
            Ok(()) => true,
            Err(ProbeAbort::Recursion | ProbeAbort::AliasFound) => continue,
            Err(ProbeAbort::Value | ProbeAbort::DuplicateField(_)) => {
                shape.advance_sample(trace.last_request())
            }
            Err(ProbeAbort::Unsupported | ProbeAbort::NoSuchVariant) => false,
        };
        if shape.is_explored() {
            return (shape, true);
        }
        if !can_continue {
            break;
        }
    }
    (shape, false)
}

/// Runs the type's `Deserialize` until every variant of an explored shape has appeared in a complete sample
/// value. Returns whether that succeeded.
fn sample(shape: &mut Shape, trace: &mut ProbeTrace, run: ProbeRun<'_>) -> bool {
    trace.begin_sampling();
    let mut has_sample = false;
    for _ in 0..MAX_RUNS {
        let tried = trace.variant_attempts.clone();
        match run_once(shape, trace, run) {
            Ok(()) => has_sample = true,
            // Skip a variant that contains its enclosing struct, because it has no finite sample.
            Err(ProbeAbort::Recursion | ProbeAbort::AliasFound) => {}
            Err(ProbeAbort::Value | ProbeAbort::DuplicateField(_))
                if shape.advance_sample(trace.last_request()) =>
            {
                trace.variant_attempts = tried;
                continue;
            }
            Err(_) => return false,
        }
        if has_sample && trace.variant_attempts.values().flatten().all(|runs| *runs > 0) {
            return true;
        }
    }
    false
}

/// Resolves each variant's primary name. `Deserialize` does not distinguish names from aliases, so the name
/// is taken from `Serialize`. Returns false if a name stays unknown.
fn resolve_aliases(
    name: &str,
    parts: &mut [(&'static str, Shape)],
    trace: &ProbeTrace,
    written: &[VariantName],
) -> bool {
    let listed: Vec<&'static str> = parts.iter().map(|(variant, _)| *variant).collect();
    let with_aliases = trace.names_with_aliases(name, &listed);
    let accepted = with_aliases.unwrap_or(&listed);
    (0..).zip(parts).all(|(index, (variant, _))| {
        let mut names: Vec<&'static str> = written
            .iter()
            .filter(|(enum_name, i, primary)| (*enum_name, *i) == (name, index) && accepted.contains(primary))
            .map(|(.., primary)| *primary)
            .collect();
        names.sort_unstable();
        names.dedup();
        match names[..] {
            [primary] => *variant = primary,
            _ => return with_aliases.is_none(),
        }
        true
    })
}
