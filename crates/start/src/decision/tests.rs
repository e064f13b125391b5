//! Checks the decision's invariants on every combination of its inputs, and its verdicts on the usual cases.

use std::collections::BTreeSet;

use super::*;

fn table(server: &str) -> TableIdentity {
    TableIdentity { server: server.to_owned(), name: "public.t".to_owned(), id: Some("16384".to_owned()) }
}

/// A job with one keyed sink, which by default restarts unchanged.
struct Scenario {
    old: Option<SinkResult>,
    known: KnownSink,
    new: SinkResult,
    found: SinkFindings,
    choice: Choice,
    backfills: Backfills<'static>,
}

type Edit = fn(&mut Scenario);

const CHANGED: Edit = |it| it.new.fingerprints = BTreeSet::from(["other".to_owned()]);
const DOUBTED: Edit = |it| it.found.doubt = Some("its log is lost".to_owned());
const MIXED: Edit = |it| it.known.rows = SinkRows::Mixed;
const OTHER_SERVER: Edit = |it| it.found.table = Some(table("second"));
const OTHER_INPUT: Edit = |it| it.found.inputs = Some(vec![table("second source")]);
const STATELESS: Edit = |it| it.old = None;
const RESPELLED: Edit = |it| it.new.address = "localhost".to_owned();
const EMPTY: Edit = |it| it.found.contents = Contents::Empty;
const NEW_IRREPRODUCIBLE: Edit = |it| it.new.irreproducible = Some("it has a lookup join".to_owned());
const OLD_IRREPRODUCIBLE: Edit = |it| {
    it.old.iter_mut().for_each(|old| old.irreproducible = Some("it has a lookup join".to_owned()));
};
const OTHER_UDFS: Edit =
    |it| (it.known.udfs, it.found.udfs) = (Some("old".to_owned()), Some("new".to_owned()));
const KEPT: Edit = |it| it.known.rows = SinkRows::Kept;
const OTHER_WRITER: Edit = |it| it.found.other_writer = Some("job 2".to_owned());
const GAP: Edit = |it| it.found.gap = Some("its topic has expired".to_owned());
const EMPTY_OPERATOR: Edit = |it| it.found.empty_operator = Some("GroupAggregate".to_owned());
const FROM_NOW: Edit = |it| it.choice = Choice::FromNow;
const LIVE_RUN: Edit = |it| it.found.live_run = Some("job 1".to_owned());
const LOCAL: Edit = |it| it.backfills = Backfills::Impossible("only a cluster can backfill it");
const RESTORE: Edit = |it| it.backfills = Backfills::WhileWriting;
const APPEND_ONLY: Edit = |it| it.new.is_append_only = true;
const UNREACHABLE: Edit = |it| {
    it.found.table = None;
    it.found.probe_error = Some("connection refused".to_owned());
};

impl Scenario {
    fn with<'a>(edits: impl IntoIterator<Item = &'a Edit>) -> Self {
        let sink = SinkResult {
            name: "c.d.t".to_owned(),
            target: "t".to_owned(),
            address: "127.0.0.1".to_owned(),
            fingerprints: BTreeSet::from(["query".to_owned()]),
            adds_snapshot: true,
            ..SinkResult::default()
        };
        let known =
            KnownSink { table: Some(table("first")), inputs: vec![table("source")], ..KnownSink::default() };
        let found = SinkFindings {
            table: known.table.clone(),
            inputs: Some(known.inputs.clone()),
            contents: Contents::Filled,
            ..SinkFindings::default()
        };
        let mut scenario = Self {
            old: Some(sink.clone()),
            known,
            new: sink,
            found,
            choice: Choice::Automatic,
            backfills: Backfills::BeforeWriting,
        };
        edits.into_iter().for_each(|edit| edit(&mut scenario));
        scenario
    }

    fn decide(&self) -> (SinkChange, SinkRows) {
        let known = KnownSinks::from([(self.new.name.clone(), self.known.clone())]);
        let start = Start {
            sinks: std::slice::from_ref(&self.new),
            findings: std::slice::from_ref(&self.found),
            previous: self
                .old
                .as_ref()
                .map(|old| Version { sinks: std::slice::from_ref(old), known: &known }),
            choice: &self.choice,
            backfills: self.backfills,
        };
        let mut decision = start.decide().unwrap();
        let rows = decision.known.get(&self.new.name).map_or(SinkRows::Result, |known| known.rows);
        (decision.changes.remove(0), rows)
    }
}

#[test]
fn usual_starts_get_their_verdict() {
    use SinkAction::{Backfill, FromNow, Keep, Refuse};
    let cases: &[(&[Edit], SinkAction)] = &[
        (&[], Keep),
        (&[RESPELLED], Keep),
        (&[UNREACHABLE], Keep),
        (&[NEW_IRREPRODUCIBLE, KEPT, OTHER_WRITER], Keep),
        (&[CHANGED], Backfill),
        (&[DOUBTED, RESTORE], Backfill),
        (&[MIXED], Backfill),
        (&[OTHER_UDFS, RESTORE], Backfill),
        (&[OTHER_INPUT], Backfill),
        (&[OTHER_SERVER, EMPTY, NEW_IRREPRODUCIBLE], Backfill),
        (&[OTHER_SERVER], Refuse),
        (&[RESPELLED, UNREACHABLE], Refuse),
        (&[CHANGED, NEW_IRREPRODUCIBLE], Refuse),
        (&[CHANGED, OLD_IRREPRODUCIBLE], Refuse),
        (&[CHANGED, LOCAL], Refuse),
        (&[CHANGED, APPEND_ONLY], FromNow),
        (&[OTHER_INPUT, APPEND_ONLY], Refuse),
        (&[OTHER_INPUT, CHANGED, APPEND_ONLY], Refuse),
        (&[LIVE_RUN, APPEND_ONLY], Refuse),
        (&[CHANGED, FROM_NOW], FromNow),
        (&[CHANGED, EMPTY_OPERATOR], Backfill),
        (&[CHANGED, EMPTY_OPERATOR, FROM_NOW], Refuse),
        (&[CHANGED, EMPTY_OPERATOR, APPEND_ONLY], Refuse),
        (&[EMPTY_OPERATOR], Refuse),
        (&[STATELESS], Refuse),
        (&[STATELESS, EMPTY], Keep),
    ];
    for (number, (edits, action)) in cases.iter().enumerate() {
        let (change, _) = Scenario::with(*edits).decide();
        assert_eq!(change.action, *action, "case {number}: {change}");
    }
}

#[test]
fn no_combination_loses_rows_or_leaves_them_stale() {
    const EDITS: [Edit; 14] = [
        CHANGED,
        DOUBTED,
        OTHER_SERVER,
        OTHER_INPUT,
        NEW_IRREPRODUCIBLE,
        OLD_IRREPRODUCIBLE,
        KEPT,
        OTHER_WRITER,
        GAP,
        LIVE_RUN,
        EMPTY,
        RESTORE,
        LOCAL,
        RESPELLED,
    ];
    for bits in 0..1_u32 << EDITS.len() {
        let has = |at: usize| bits >> at & 1 == 1;
        let [changed, doubted, other_server, other_input, new_unsafe, old_unsafe, kept, other_writer, gap] =
            std::array::from_fn(has);
        let [live_run, empty, _, local] = std::array::from_fn(|at| has(9 + at));
        let live_run = live_run && !other_server;
        let scenario = Scenario::with((0..EDITS.len()).filter(|at| has(*at)).map(|at| &EDITS[at]));

        let (change, rows) = scenario.decide();
        let differs = changed || doubted || other_server || other_input;
        assert_eq!(change.action == SinkAction::Keep, !differs && !live_run, "{bits:b}: {change}");
        match change.action {
            SinkAction::Keep => assert_eq!(rows == SinkRows::Kept, kept, "{bits:b}"),
            SinkAction::Backfill => {
                let would_lose =
                    other_writer || if other_server { !empty } else { new_unsafe || old_unsafe || kept };
                assert!(!(gap || local || live_run), "{bits:b}: {change}");
                assert!(!(change.deletes_other_rows && would_lose), "{bits:b}: {change}");
                assert!(
                    change.deletes_other_rows || (other_server && (empty || other_writer)),
                    "{bits:b}: {change}"
                );
            }
            SinkAction::Refuse => assert!(differs || live_run, "{bits:b}: {change}"),
            SinkAction::FromNow | SinkAction::Remove => panic!("{bits:b}: {change}"),
        }
    }
}
