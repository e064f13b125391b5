//! Executes a plan. This file evaluates expressions, and enforces the limits on steps and memory.

mod arrays;
mod objects;
mod select;
mod strings;

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use regex::Regex;

use crate::plan::{Expr, ExprKind, Row, Rows};
use crate::{Catalog, PreparedQuery, Result, Session, Type, Value, error, parse_array};

const MAX_STEPS: usize = 100_000_000;
/// Limit on the total memory that a query allocates, including memory that it has since freed.
const MAX_BYTES: usize = 256 << 20;
const MAX_DEPTH: usize = 2_000;

/// [`Session::check`] is called each time the query has used this many more steps or bytes.
const CHECK_INTERVAL_STEPS: usize = 50_000;
const CHECK_INTERVAL_BYTES: usize = 1 << 20;

/// The arguments and context of a function call.
pub(crate) struct Call<'a, 'b> {
    executor: &'a mut Executor<'b>,
    args: &'a [Value],
    exprs: &'a [Expr],
}

impl Call<'_, '_> {
    fn get(&self, position: usize) -> &Value {
        self.args.get(position).unwrap_or(&Value::Null)
    }

    fn str(&self, position: usize) -> &str {
        self.get(position).str()
    }

    fn int(&self, position: usize) -> i64 {
        self.get(position).int()
    }

    fn data_type(&self, position: usize) -> Type {
        self.exprs.get(position).map_or(Type::TEXT, |expr| expr.data_type)
    }
}

type FunctionImpl = fn(&mut Call) -> Result<Value>;

/// A built-in SQL function. It is variadic if its last argument is [`Type::ANY`].
#[derive(Debug)]
pub(crate) struct Function {
    /// The function's names, separated by spaces.
    names: &'static str,
    args: &'static [Type],
    pub(crate) required_args: usize,
    /// The result type. For a set-returning function, the type of each row.
    pub(crate) result_type: Type,
    /// Whether the result is NULL if any argument is NULL.
    is_strict: bool,
    compute: FunctionImpl,
}

const fn function(
    names: &'static str,
    args: &'static [Type],
    result: Type,
    compute: FunctionImpl,
) -> Function {
    Function { names, args, required_args: args.len(), result_type: result, is_strict: true, compute }
}

impl Function {
    const fn with_required_args(self, required: usize) -> Function {
        Function { required_args: required, ..self }
    }

    const fn non_strict(self) -> Function {
        Function { is_strict: false, ..self }
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.names.split(' ').any(|own| own == name)
    }

    pub(crate) fn argument_type(&self, position: usize) -> Option<Type> {
        self.args.get(position).or(self.args.last().filter(|last| **last == Type::ANY)).copied()
    }
}

pub(crate) fn functions() -> impl Iterator<Item = &'static Function> {
    objects::FUNCTIONS.iter().chain(strings::FUNCTIONS).chain(arrays::FUNCTIONS)
}

struct Executor<'a> {
    catalog: &'a dyn Fn() -> &'a Catalog,
    session: &'a dyn Session,
    parameters: Vec<Value>,
    registers: Vec<Row>,
    /// The cached rows of uncorrelated queries and the working tables of recursive queries, by id.
    cached_results: Vec<Option<Rows>>,
    indexes: Vec<Option<Rc<select::Index>>>,
    in_list_sets: HashMap<usize, HashSet<Value>>,
    patterns: HashMap<String, Rc<Regex>>,
    steps_used: usize,
    allocated_bytes: usize,
    /// The step and byte counts at the last call of [`Session::check`].
    last_check: (usize, usize),
    /// When the statement started, for `now()`.
    statement_start_micros: i64,
    depth: usize,
}

pub(crate) fn run<'c>(
    prepared: &PreparedQuery,
    catalog: &dyn Fn() -> &'c Catalog,
    session: &dyn Session,
    parameters: &[Option<String>],
) -> Result<Vec<Vec<Value>>> {
    let given = parameters.len();
    let needed = prepared.parameters.len();
    if given != needed {
        return Err(error(
            "08P01",
            format!("bind message supplies {given} parameters, but the statement requires {needed}"),
        ));
    }

    let mut executor = Executor {
        catalog: &|| catalog(),
        session,
        parameters: Vec::new(),
        registers: vec![Row::default(); prepared.id_count],
        cached_results: vec![None; prepared.id_count],
        indexes: vec![None; prepared.id_count],
        in_list_sets: HashMap::new(),
        patterns: HashMap::new(),
        steps_used: 0,
        allocated_bytes: 0,
        last_check: (0, 0),
        statement_start_micros: crate::time::to_postgres_micros(std::time::SystemTime::now()),
        depth: 0,
    };
    for (text, data_type) in parameters.iter().zip(&prepared.parameters) {
        // Do not parse a parameter of an unsupported type, because the query never reads it.
        let text = if data_type.is_supported() { text.as_ref() } else { None };
        let value = text.map_or(Ok(Value::Null), |text| executor.parse_text(text, *data_type))?;
        executor.parameters.push(value);
    }

    let rows = executor.run_query(&prepared.query)?;
    // Charge the full size of the result: strings are shared here, but not once they are encoded.
    rows.iter().flat_map(|row| row.iter()).try_for_each(|value| executor.charge_bytes(value.bytes()))?;
    Ok(rows.iter().map(|row| row.to_vec()).collect())
}

impl Executor<'_> {
    fn charge_steps(&mut self, steps: usize) -> Result<()> {
        self.steps_used = self.steps_used.saturating_add(steps);
        if self.steps_used > MAX_STEPS {
            return Err(error(
                "54000",
                format!("the query exceeds the limit of {MAX_STEPS} steps: select fewer objects"),
            ));
        }
        if self.steps_used - self.last_check.0 >= CHECK_INTERVAL_STEPS {
            self.check_with_session()
        } else {
            Ok(())
        }
    }

    fn check_with_session(&mut self) -> Result<()> {
        self.last_check = (self.steps_used, self.allocated_bytes);
        self.session.check(self.steps_used, self.allocated_bytes)
    }

    fn charge_bytes(&mut self, bytes: usize) -> Result<()> {
        self.allocated_bytes = self.allocated_bytes.saturating_add(bytes);
        if self.allocated_bytes > MAX_BYTES {
            return Err(error(
                "54000",
                format!(
                    "the query exceeds the memory limit of {} MiB: select fewer objects",
                    MAX_BYTES >> 20
                ),
            ));
        }
        if self.allocated_bytes - self.last_check.1 >= CHECK_INTERVAL_BYTES {
            self.check_with_session()
        } else {
            Ok(())
        }
    }

    /// Charges the steps needed to compare or hash the value.
    fn charge_comparison(&mut self, value: &Value) -> Result<()> {
        self.charge_steps(1 + value.str().len() / 64)?;
        value.items().iter().try_for_each(|item| self.charge_comparison(item))
    }

    fn eval_all<'e>(&mut self, exprs: impl IntoIterator<Item = &'e Expr>) -> Result<Vec<Value>> {
        exprs.into_iter().map(|expr| self.eval(expr)).collect()
    }

    fn all_true<'e>(&mut self, conditions: impl IntoIterator<Item = &'e Expr>) -> Result<bool> {
        for condition in conditions {
            if !self.eval(condition)?.is_true() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn eval(&mut self, expr: &Expr) -> Result<Value> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(error("54001", "stack depth limit exceeded"));
        }
        let value = match &expr.kind {
            ExprKind::Constant(value) => value.clone(),
            ExprKind::Parameter(position) => self.parameters[*position].clone(),
            ExprKind::Column(id, position) => {
                self.registers[*id].get(*position).cloned().unwrap_or(Value::Null)
            }
            _ => self.compute(expr)?,
        };
        self.depth -= 1;
        self.charge_comparison(&value)?;
        Ok(value)
    }

    fn compute(&mut self, expr: &Expr) -> Result<Value> {
        Ok(match (&expr.kind, &expr.args[..]) {
            (ExprKind::IfRow(id), [value]) if !self.registers[*id].is_empty() => self.eval(value)?,
            (ExprKind::Cast, [from]) => {
                let value = self.eval(from)?;
                self.cast(value, from.data_type, expr.data_type)?
            }
            (ExprKind::Call(index), exprs) => {
                let function = functions()
                    .nth(*index)
                    .ok_or_else(|| error("XX000", "the plan calls an unknown function"))?;
                let args = self.eval_all(exprs)?;
                if function.is_strict && args.iter().any(Value::is_null) {
                    return Ok(Value::Null);
                }
                let value = (function.compute)(&mut Call { executor: self, args: &args, exprs })?;
                self.charge_bytes(value.str().len() + size_of_val(value.items()))?;
                value
            }
            (ExprKind::And | ExprKind::Or, [left, right]) => {
                let decisive = Value::Bool(matches!(expr.kind, ExprKind::Or));
                let left = self.eval(left)?;
                if left == decisive {
                    return Ok(left);
                }
                let right = self.eval(right)?;
                if right == decisive || !left.is_null() { right } else { left }
            }
            (ExprKind::Not, [value]) => match self.eval(value)? {
                Value::Bool(flag) => Value::Bool(!flag),
                null => null,
            },
            (ExprKind::IsNull, [value]) => self.eval(value)?.is_null().into(),
            (ExprKind::Compare(outcomes), [left, right]) => match (self.eval(left)?, self.eval(right)?) {
                (Value::Null, _) | (_, Value::Null) => Value::Null,
                (left, right) => outcomes[(left.cmp(&right) as i8 + 1) as usize].into(),
            },
            (ExprKind::Arithmetic(sign), [left, right]) => match (self.eval(left)?, self.eval(right)?) {
                (Value::Int(left), Value::Int(right)) => {
                    Value::checked_integer(arithmetic(left, *sign, right)?, expr.data_type)?
                }
                _ => Value::Null,
            },
            (ExprKind::Case, [branches @ .., otherwise]) => {
                for branch in branches.as_chunks::<2>().0 {
                    if self.eval(&branch[0])?.is_true() {
                        return self.eval(&branch[1]);
                    }
                }
                self.eval(otherwise)?
            }
            (ExprKind::Coalesce, args) => {
                let mut values = args.iter().map(|arg| self.eval(arg));
                values.find(|value| !matches!(value, Ok(Value::Null))).unwrap_or(Ok(Value::Null))?
            }
            (ExprKind::Array, items) => {
                self.charge_bytes(items.len() * size_of::<Value>())?;
                Value::array(self.eval_all(items)?)
            }
            (ExprKind::In(id), [value, array]) => self.is_in(*id, value, array)?,
            (ExprKind::Any(id), [array, test]) => {
                let array = self.eval(array)?;
                let mut outcome = if array.is_null() { Value::Null } else { false.into() };
                for item in array.items() {
                    self.registers[*id] = Row::from([item.clone()]);
                    match self.eval(test)? {
                        Value::Bool(true) => return Ok(true.into()),
                        Value::Null => outcome = Value::Null,
                        _ => {}
                    }
                }
                outcome
            }
            (ExprKind::Scalar(query), _) => match &*self.run_query(query)? {
                [] => Value::Null,
                [row] => row[0].clone(),
                _ => {
                    return Err(error(
                        "21000",
                        "more than one row returned by a subquery used as an expression",
                    ));
                }
            },
            (ExprKind::Exists(query), _) => (!self.run_query(query)?.is_empty()).into(),
            (ExprKind::Collect(query), _) => {
                let rows = self.run_query(query)?;
                self.charge_bytes(rows.len() * size_of::<Value>())?;
                Value::array(rows.iter().map(|row| row[0].clone()))
            }
            _ => Value::Null,
        })
    }

    /// Evaluates `value IN array` with SQL's NULL semantics. A constant array's hash set is cached under
    /// `id`.
    fn is_in(&mut self, id: Option<usize>, value: &Expr, array: &Expr) -> Result<Value> {
        let value = self.eval(value)?;
        let outcome = |is_empty: bool, contains: &dyn Fn(&Value) -> bool| {
            if is_empty {
                false.into()
            } else if !value.is_null() && contains(&value) {
                true.into()
            } else if value.is_null() || contains(&Value::Null) {
                Value::Null
            } else {
                false.into()
            }
        };
        if let Some(set) = id.and_then(|id| self.in_list_sets.get(&id)) {
            return Ok(outcome(set.is_empty(), &|value| set.contains(value)));
        }
        let Value::Array(_, items) = self.eval(array)? else { return Ok(Value::Null) };
        if let Some(id) = id {
            self.charge_bytes(2 * size_of_val(&*items))?;
            self.in_list_sets.insert(id, items.iter().cloned().collect());
        }
        Ok(outcome(items.is_empty(), &|value| items.contains(value)))
    }

    /// Parses the text representation of a value of any type.
    fn parse_text(&mut self, text: &str, to: Type) -> Result<Value> {
        let Some(element) = to.element() else {
            return if to.is_reg() { self.resolve_object_name(text, to) } else { Value::parse(text, to) };
        };
        self.charge_bytes(text.len() * size_of::<Value>())?;
        let items = match to.is_vector() {
            true => text.split_whitespace().map(|word| Some(word.to_owned())).collect(),
            false => parse_array(text)?,
        };
        let items = items
            .iter()
            .map(|item| item.as_ref().map_or(Ok(Value::Null), |item| self.parse_text(item, element)));
        Ok(Value::Array(i32::from(!to.is_vector()), items.collect::<Result<_>>()?))
    }

    fn cast(&mut self, value: Value, from: Type, to: Type) -> Result<Value> {
        match (&value, from.element().zip(to.element())) {
            (Value::Null, _) => Ok(value),
            (Value::Text(_), _) if to.is_string() && to != Type::CHAR => Ok(value),
            (Value::Text(text), _) => self.parse_text(text, to),
            (Value::Array(lower, items), Some((from, to))) => {
                self.charge_bytes(size_of_val(&**items))?;
                Ok(Value::Array(
                    *lower,
                    items.iter().map(|item| self.cast(item.clone(), from, to)).collect::<Result<_>>()?,
                ))
            }
            (Value::Bool(flag), _) if to.is_string() => Value::parse(&flag.to_string(), to),
            _ if to.is_string() => {
                self.charge_bytes(value.bytes())?;
                Value::parse(&value.to_text(from), to)
            }
            (Value::Float(number), _) if to.is_integer() => {
                let rounded = number.round_ties_even();
                Value::checked_integer(
                    (i64::MIN as f64..i64::MAX as f64).contains(&rounded).then_some(rounded as i64),
                    to,
                )
            }
            (Value::Float(_), _) if to == Type::FLOAT4 => Value::parse(&value.to_text(from), to),
            (Value::Float(_), _) => Ok(value),
            _ if to == Type::FLOAT4 => Ok(Value::Float((value.int() as f32).into())),
            _ if to == Type::FLOAT8 => Ok(Value::Float(value.int() as f64)),
            _ if to == Type::BOOL => Ok((value.int() != 0).into()),
            _ if to.is_reg() => {
                Ok(self.reg_value(Value::checked_integer(Some(value.int()), Type::OID)?.oid(), to))
            }
            _ => Value::checked_integer(Some(value.int()), to),
        }
    }
}

fn arithmetic(left: i64, sign: char, right: i64) -> Result<Option<i64>> {
    Ok(match sign {
        '/' | '%' if right == 0 => return Err(error("22012", "division by zero")),
        '/' => left.checked_div(right),
        '%' => Some(left.wrapping_rem(right)),
        '+' => left.checked_add(right),
        '-' => left.checked_sub(right),
        '*' => left.checked_mul(right),
        '&' => Some(left & right),
        _ => Some(left | right),
    })
}
