//! Sorts a project's objects by dependency, and rejects duplicates and cycles.

use std::collections::{HashMap, HashSet};

use super::sql_file::{InputName, database_name};
use super::{Content, Kind, Object};
use crate::Failure;

/// Sets the inputs of the objects, and puts each after its inputs. Otherwise they are sorted by kind, and retain
/// their order.
pub(super) fn sort(mut objects: Vec<Object>) -> Result<Vec<Object>, Failure> {
    // Several files may add the same JAR.
    let mut jars = HashSet::new();
    objects.retain(|object| object.kind != Kind::Jar || jars.insert(object.name.clone()));
    check_unique_names(&objects)?;
    objects.sort_by_key(|object| object.kind);

    let inputs = find_inputs(&objects);
    let order = depth_first_order(&inputs).map_err(|cycle| cycle_error(&objects, &cycle))?;
    let mut new_positions = vec![0; objects.len()];
    for (new, old) in order.into_iter().enumerate() {
        new_positions[old] = new;
    }

    for (object, inputs) in objects.iter_mut().zip(inputs) {
        object.inputs = inputs.into_iter().map(|input| new_positions[input]).collect();
    }
    let mut placed = Vec::from_iter(new_positions.into_iter().zip(objects));
    placed.sort_by_key(|(position, _)| *position);
    Ok(placed.into_iter().map(|(_, object)| object).collect())
}

fn check_unique_names(objects: &[Object]) -> Result<(), Failure> {
    let mut seen = HashMap::new();
    for object in objects {
        if let Some(first) = seen.insert((object.kind.namespace(), &object.name), object) {
            let Object { kind, file, line, .. } = first;
            return Err(object.error(format!(
                "`{}` is already defined as a {kind} at {file}:{line}: rename or remove one of them",
                object.name
            )));
        }
    }
    Ok(())
}

/// The positions of the objects that each object names. A name that the project lacks may exist in the cluster.
fn find_inputs(objects: &[Object]) -> Vec<Vec<usize>> {
    let mut positions = HashMap::new();
    let mut lower_case_tables = HashMap::new();
    for (position, object) in objects.iter().enumerate() {
        positions.insert((object.kind.namespace(), object.name.clone()), position);
        if object.kind.namespace() == Kind::Table {
            lower_case_tables.insert(object.name.to_lowercase(), position);
        }
    }

    let inputs_of = |object: &Object| {
        let Content::Sql(statement) = &object.content else { return Vec::new() };
        let mut inputs = Vec::new();
        for database in statement.databases() {
            // The databases of a catalog come after it, even if its file has used one of them.
            if object.kind == Kind::Catalog && object.name == database.catalog {
                continue;
            }
            let name = database_name(&database);
            if object.kind != Kind::Database || object.name != name {
                inputs.extend(positions.get(&(Kind::Database, name)));
            }
            inputs.extend(positions.get(&(Kind::Catalog, database.catalog)));
        }
        for InputName { name, ignores_case, is_qualifier } in statement.input_names(object.kind) {
            let similar = lower_case_tables.get(&name.to_lowercase()).filter(|_| ignores_case);
            let found = positions.get(&(Kind::Table, name)).or(similar);
            inputs.extend(found.filter(|found| !is_qualifier || objects[**found].kind == Kind::Connection));
        }
        inputs.sort_unstable();
        inputs.dedup();
        inputs
    };
    objects.iter().map(inputs_of).collect()
}

/// Orders the nodes of a graph after their inputs, or returns the nodes of a cycle. It does not recurse, because a
/// chain can be as long as the project.
fn depth_first_order(inputs: &[Vec<usize>]) -> Result<Vec<usize>, Vec<usize>> {
    #[derive(Clone, Copy, PartialEq)]
    enum State {
        New,
        OnPath,
        Placed,
    }

    let mut states = vec![State::New; inputs.len()];
    let mut order = Vec::with_capacity(inputs.len());
    for root in 0..inputs.len() {
        if states[root] != State::New {
            continue;
        }

        states[root] = State::OnPath;
        let mut path = vec![(root, inputs[root].iter())];
        while let Some((node, remaining_inputs)) = path.last_mut() {
            let Some(&input) = remaining_inputs.next() else {
                states[*node] = State::Placed;
                order.push(*node);
                path.pop();
                continue;
            };
            match states[input] {
                State::New => {
                    states[input] = State::OnPath;
                    path.push((input, inputs[input].iter()));
                }
                State::OnPath => {
                    return Err(path
                        .iter()
                        .map(|(node, _)| *node)
                        .skip_while(|node| *node != input)
                        .collect());
                }
                State::Placed => {}
            }
        }
    }
    Ok(order)
}

fn cycle_error(objects: &[Object], cycle: &[usize]) -> Failure {
    let first = &objects[cycle[0]];
    let mut message = format!("{first} depends on itself; remove one of these references:");
    for (position, next) in cycle.iter().zip(cycle.iter().cycle().skip(1)) {
        let Object { file, line, name, .. } = &objects[*position];
        message += &format!("\n  {file}:{line}: {name} uses {}", objects[*next].name);
    }
    first.error(message)
}
