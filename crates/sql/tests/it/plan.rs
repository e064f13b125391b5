//! Tests of query plans as EXPLAIN shows them, and of planning errors.

use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::parse_script;

const DDL: &str = "
CREATE TABLE bid (
  auction BIGINT, bidder BIGINT, price BIGINT, channel STRING, url STRING, `dateTime` TIMESTAMP(3), extra STRING,
  WATERMARK FOR `dateTime` AS `dateTime` - INTERVAL '4' SECOND
) WITH ('connector' = 'filesystem', 'path' = 'bid', 'format' = 'csv');
CREATE TABLE auction (
  id BIGINT, `dateTime` TIMESTAMP(3), seller BIGINT, category BIGINT,
  WATERMARK FOR `dateTime` AS `dateTime` - INTERVAL '4' SECOND
) WITH ('connector' = 'filesystem', 'path' = 'auction', 'format' = 'csv');
CREATE TABLE person (
  id BIGINT, name STRING, state STRING, `dateTime` TIMESTAMP(3),
  WATERMARK FOR `dateTime` AS `dateTime` - INTERVAL '4' SECOND
) WITH ('connector' = 'filesystem', 'path' = 'person', 'format' = 'csv');
CREATE TABLE clicks (
  id BIGINT, `dateTime` TIMESTAMP(3), WATERMARK FOR `dateTime` AS `dateTime`
) WITH ('connector' = 'datagen');
CREATE TABLE words (line STRING) WITH ('connector' = 'filesystem', 'path' = 'words', 'format' = 'raw');
CREATE TABLE files (auction BIGINT, num BIGINT) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv');
";

fn session() -> Session {
    let mut session = Session::new(config::new());
    for statement in parse_script(DDL).expect("valid DDL") {
        session.execute(&statement.node).expect("valid DDL");
    }
    session
}

fn run(text: &str) -> Result<StatementResult, SqlError> {
    let mut session = session();
    let mut last = StatementResult::Ok(String::new());
    for statement in parse_script(text)? {
        last = session.execute(&statement.node)?;
    }
    Ok(last)
}

/// The optimized physical plan of a query, or the rendered error.
fn plan(query: &str) -> String {
    match run(&format!("EXPLAIN {query}")) {
        Ok(StatementResult::Text(text)) => {
            let (_, rest) = text.split_once("== Optimized Physical Plan ==\n").expect("the heading");
            rest.split_once("\n\n== Optimized").expect("the next heading").0.to_owned()
        }
        Ok(other) => panic!("{other:?}"),
        Err(error) => error.render(&format!("EXPLAIN {query}"), None),
    }
}

fn check(query: &str, expected: expect_test::Expect) {
    expected.assert_eq(&plan(query));
}

#[test]
fn window_aggregation_absorbs_its_window_table_function() {
    check(
        "SELECT auction, count(*) AS num, window_start FROM TABLE(HOP(TABLE bid, DESCRIPTOR(`dateTime`), \
         INTERVAL '2' SECOND, INTERVAL '10' SECOND)) WHERE price > 10 GROUP BY auction, window_start, window_end",
        expect_test::expect![[r#"
            WindowAggregate(groupBy=[auction], window=[HOP(time_col=[dateTime], size=[10 s], slide=[2 s])], select=[auction, COUNT(*) AS EXPR$0, start('w$) AS window_start])
            +- Calc(select=[auction, dateTime], where=[(price > 10:BIGINT)])
               +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction, price, dateTime])"#]],
    );
}

#[test]
fn equal_hop_aggregations_are_shared() {
    check(
        Q5,
        expect_test::expect![[r#"
            Calc(select=[auction, num, starttime, endtime])
            +- WindowJoin(leftWindow=[HOP(win_start=[starttime], win_end=[endtime], size=[10 s], slide=[2 s])], rightWindow=[HOP(win_start=[starttime], win_end=[endtime], size=[10 s], slide=[2 s])], joinType=[InnerJoin], where=[AND((starttime = starttime), (endtime = endtime), (num >= maxn))], select=[auction, num, starttime, endtime, maxn, starttime, endtime])
               :- WindowAggregate(groupBy=[auction], window=[HOP(time_col=[dateTime], size=[10 s], slide=[2 s])], select=[auction, COUNT(*) AS EXPR$0, start('w$) AS window_start, end('w$) AS window_end])
               :  +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction, dateTime])
               +- WindowAggregate(window=[HOP(win_start=[starttime], win_end=[endtime], size=[10 s], slide=[2 s])], select=[MAX(num) AS EXPR$0, start('w$) AS window_start, end('w$) AS window_end])
                  +- Calc(select=[window_start AS starttime, window_end AS endtime, EXPR$0 AS num])
                     +- WindowAggregate(groupBy=[auction], window=[HOP(time_col=[dateTime], size=[10 s], slide=[2 s])], select=[auction, COUNT(*) AS EXPR$0, start('w$) AS window_start, end('w$) AS window_end])
                        +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction, dateTime])"#]],
    );
}

const Q5: &str = "SELECT AuctionBids.auction, AuctionBids.num, AuctionBids.starttime, AuctionBids.endtime
FROM (
  SELECT auction, count(*) AS num, window_start AS starttime, window_end AS endtime
  FROM TABLE(HOP(TABLE bid, DESCRIPTOR(`dateTime`), INTERVAL '2' SECOND, INTERVAL '10' SECOND))
  GROUP BY auction, window_start, window_end
) AS AuctionBids
JOIN (
  SELECT max(CountBids.num) AS maxn, CountBids.starttime, CountBids.endtime
  FROM (
    SELECT count(*) AS num, window_start AS starttime, window_end AS endtime
    FROM TABLE(HOP(TABLE bid, DESCRIPTOR(`dateTime`), INTERVAL '2' SECOND, INTERVAL '10' SECOND))
    GROUP BY auction, window_start, window_end
  ) AS CountBids
  GROUP BY CountBids.starttime, CountBids.endtime
) AS MaxBids
ON AuctionBids.starttime = MaxBids.starttime AND AuctionBids.endtime = MaxBids.endtime
   AND AuctionBids.num >= MaxBids.maxn";

#[test]
fn join_on_window_bounds_becomes_a_window_join() {
    check(
        "SELECT B.auction, B.price FROM (SELECT * FROM TABLE(TUMBLE(TABLE bid, DESCRIPTOR(`dateTime`), INTERVAL '10' \
         SECOND))) B JOIN (SELECT MAX(price) AS maxprice, window_start, window_end FROM TABLE(TUMBLE(TABLE bid, \
         DESCRIPTOR(`dateTime`), INTERVAL '10' SECOND)) GROUP BY window_start, window_end) B1 ON B.window_start = \
         B1.window_start AND B.window_end = B1.window_end AND B.price = B1.maxprice",
        expect_test::expect![[r#"
            Calc(select=[auction, price])
            +- WindowJoin(leftWindow=[TUMBLE(win_start=[window_start], win_end=[window_end], size=[10 s])], rightWindow=[TUMBLE(win_start=[window_start], win_end=[window_end], size=[10 s])], joinType=[InnerJoin], where=[AND((window_start = window_start), (window_end = window_end), (price = maxprice))], select=[auction, price, window_start, window_end, maxprice, window_start, window_end])
               :- Calc(select=[auction, price, window_start, window_end])
               :  +- WindowTableFunction(window=[TUMBLE(time_col=[dateTime], size=[10 s])])
               :     +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction, price, dateTime])
               +- WindowAggregate(window=[TUMBLE(time_col=[dateTime], size=[10 s])], select=[MAX(price) AS EXPR$0, start('w$) AS window_start, end('w$) AS window_end])
                  +- Calc(select=[dateTime, price])
                     +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[price, dateTime])"#]],
    );
}

#[test]
fn filters_are_pushed_below_a_regular_join() {
    check(
        "SELECT P.name, P.state, A.id FROM auction AS A INNER JOIN person AS P ON A.seller = P.id WHERE A.category = \
         10 AND (P.state = 'or' OR P.state = 'id' OR P.state = 'ca')",
        expect_test::expect![[r#"
            Calc(select=[name, state, id])
            +- Join(joinType=[InnerJoin], where=[(seller = id)], select=[id, seller, id, name, state])
               :- Calc(select=[id, seller], where=[(category = 10:BIGINT)])
               :  +- TableSourceScan(table=[[default_catalog, default_database, auction, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id, seller, category])
               +- Calc(select=[id, name, state], where=[(((state = 'or') OR (state = 'id')) OR (state = 'ca'))])
                  +- TableSourceScan(table=[[default_catalog, default_database, person, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id, name, state])"#]],
    );
}

#[test]
fn time_bounds_in_where_produce_an_interval_join() {
    check(
        "SELECT a.id, p.name FROM auction a, person p WHERE a.seller = p.id AND a.`dateTime` BETWEEN p.`dateTime` - \
         INTERVAL '4' HOUR AND p.`dateTime` + INTERVAL '1' MINUTE - INTERVAL '1' SECOND",
        expect_test::expect![[r#"
            Calc(select=[id, name])
            +- IntervalJoin(joinType=[InnerJoin], windowBounds=[isRowTime=true, leftLowerBound=-14400000, leftUpperBound=59000, leftTimeIndex=1, rightTimeIndex=2], where=[AND((seller = id), (dateTime >= (dateTime - +0 04:00:00.000:INTERVAL SECOND(3))), (dateTime <= ((dateTime + +0 00:01:00.000:INTERVAL SECOND(3)) - +0 00:00:01.000:INTERVAL SECOND(3))))], select=[id, dateTime, seller, id, name, dateTime])
               :- TableSourceScan(table=[[default_catalog, default_database, auction, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id, dateTime, seller])
               +- TableSourceScan(table=[[default_catalog, default_database, person, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id, name, dateTime])"#]],
    );
}

#[test]
fn window_rank_is_recognized_through_projections() {
    check(
        "SELECT auction, window_start, rn FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY ws, we, bidder ORDER BY num \
         DESC) AS rn FROM (SELECT bidder, auction, COUNT(*) AS num, window_start AS ws, window_end AS we, window_start \
         FROM TABLE(TUMBLE(TABLE bid, DESCRIPTOR(`dateTime`), INTERVAL '1' DAY)) GROUP BY bidder, auction, \
         window_start, window_end)) WHERE rn <= 3 AND 2 <= rn",
        expect_test::expect![[r#"
            Calc(select=[auction, window_start, rn])
            +- WindowRank(window=[TUMBLE(win_start=[ws], win_end=[we], size=[1 d])], rankType=[ROW_NUMBER], rankRange=[rankStart=2, rankEnd=3], partitionBy=[bidder], orderBy=[num DESC], select=[bidder, auction, num, ws, we, window_start, rn])
               +- Calc(select=[bidder, auction, EXPR$0 AS num, window_start AS ws, window_end AS we, window_start])
                  +- WindowAggregate(groupBy=[bidder, auction], window=[TUMBLE(time_col=[dateTime], size=[1 d])], select=[bidder, auction, COUNT(*) AS EXPR$0, start('w$) AS window_start, end('w$) AS window_end])
                     +- Calc(select=[bidder, auction, dateTime])
                        +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction, bidder, dateTime])"#]],
    );
}

#[test]
fn group_by_over_unnest_becomes_a_group_aggregate() {
    check(
        "SELECT word, COUNT(*) FROM words CROSS JOIN UNNEST(SPLIT(line, ' ')) AS T(word) GROUP BY word",
        expect_test::expect![[r#"
            GroupAggregate(groupBy=[word], select=[word, COUNT(*) AS EXPR$0])
            +- Calc(select=[word])
               +- Correlate(invocation=[UNNEST(SPLIT(line, ' '))], select=[line, word], joinType=[INNER])
                  +- TableSourceScan(table=[[default_catalog, default_database, words]], fields=[line])"#]],
    );
}

#[test]
fn group_by_and_having_expressions_match_after_name_resolution() {
    check(
        "SELECT b.auction + 1, SUM(price) / COUNT(price) AS x FROM bid b GROUP BY auction HAVING SUM(b.price) > 10 AND \
         bid.auction > 1",
        expect_test::expect![[r#"
            1:119: Table 'bid' not found
               |
             1 | EXPLAIN SELECT b.auction + 1, SUM(price) / COUNT(price) AS x FROM bid b GROUP BY auction HAVING SUM(b.price) > 10 AND bid.auction > 1
               |                                                                                                                       ^^^^^^^^^^^"#]],
    );
    check(
        "SELECT auction + 1, SUM(price) AS x FROM bid GROUP BY auction HAVING SUM(bid.price) > 10 AND bid.auction > 1",
        expect_test::expect![[r#"
            Calc(select=[(auction + 1:BIGINT) AS EXPR$0, EXPR$0 AS x], where=[(EXPR$0 > 10:BIGINT)])
            +- GroupAggregate(groupBy=[auction], select=[auction, SUM(price) AS EXPR$0])
               +- Calc(select=[auction, price], where=[(auction > 1:BIGINT)])
                  +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction, price])"#]],
    );
}

#[test]
fn plans_preserve_the_requested_row_and_column_order() {
    let mut text = String::new();
    for query in [
        "SELECT auction AS a, price AS auction FROM bid ORDER BY auction DESC, 1, bidder + a NULLS LAST LIMIT 5 OFFSET 2",
        "SELECT auction FROM bid GROUP BY auction ORDER BY COUNT(*) DESC FETCH FIRST ROW ONLY",
        "SELECT auction FROM bid UNION ALL SELECT id FROM auction ORDER BY auction",
        "SELECT auction FROM (SELECT auction FROM bid ORDER BY price) LIMIT 3",
        "SELECT auction FROM (SELECT auction FROM bid ORDER BY price LIMIT 3)",
        "SELECT * FROM auction JOIN person USING (id)",
        "SELECT id, auction.`dateTime` FROM auction NATURAL RIGHT JOIN person",
    ] {
        text.push_str(&plan(query));
        text.push_str("\n\n");
    }
    expect_test::expect![[r#"
        Calc(select=[a, auction])
        +- SortLimit(orderBy=[auction DESC, a ASC, $order2 ASC], offset=[2], fetch=[5])
           +- Calc(select=[auction AS a, price AS auction, (bidder + auction) AS $order2])
              +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction, bidder, price])

        Calc(select=[auction])
        +- SortLimit(orderBy=[$order0 DESC], offset=[0], fetch=[1])
           +- GroupAggregate(groupBy=[auction], select=[auction, COUNT(*) AS EXPR$0])
              +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction])

        Sort(orderBy=[auction ASC])
        +- Union(all=[true], union=[auction])
           :- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction])
           +- TableSourceScan(table=[[default_catalog, default_database, auction, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id])

        Limit(offset=[0], fetch=[3])
        +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction])

        Calc(select=[auction])
        +- SortLimit(orderBy=[$order0 ASC], offset=[0], fetch=[3])
           +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction, $order0])

        Calc(select=[id, dateTime, seller, category, name, state, dateTime])
        +- Join(joinType=[InnerJoin], where=[(id = id)], select=[id, dateTime, seller, category, id, name, state, dateTime])
           :- TableSourceScan(table=[[default_catalog, default_database, auction, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id, dateTime, seller, category])
           +- TableSourceScan(table=[[default_catalog, default_database, person, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id, name, state, dateTime])

        Calc(select=[id, dateTime])
        +- IntervalJoin(joinType=[RightOuterJoin], windowBounds=[isRowTime=true, leftLowerBound=0, leftUpperBound=0, leftTimeIndex=1, rightTimeIndex=1], where=[AND((id = id), (dateTime = dateTime))], select=[id, dateTime, id, dateTime])
           :- TableSourceScan(table=[[default_catalog, default_database, auction, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id, dateTime])
           +- TableSourceScan(table=[[default_catalog, default_database, person, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id, dateTime])

    "#]].assert_eq(&text);
}

#[test]
fn planning_errors_name_the_construct_and_its_location() {
    let mut text = String::new();
    for query in [
        "SELECT nope FROM bid",
        "SELECT auctoin FROM bid",
        "SELECT x.auction FROM bid",
        "SELECT id FROM auction JOIN person ON auction.seller = person.id",
        "SELECT auction, COUNT(*) FROM bid",
        "SELECT auction FROM bid ORDER BY 2",
        "SELECT auction FROM bid LIMIT auction",
        "SELECT DISTINCT auction FROM bid ORDER BY price",
        "SELECT SUM(price) OVER (PARTITION BY auction ORDER BY `dateTime`) FROM bid",
        "SELECT * FROM bid WHERE auction IN (SELECT id FROM auction)",
        "SELECT auction FROM bid EXCEPT ALL SELECT id FROM auction",
        "SELECT auction FROM bid GROUP BY CUBE (auction)",
        "SELECT TUMBLE_START(`dateTime`, INTERVAL '2' SECOND) FROM bid GROUP BY TUMBLE(`dateTime`, INTERVAL '1' SECOND)",
        "SELECT * FROM TABLE(TUMBLE(TABLE bid, DESCRIPTOR(price), INTERVAL '1' SECOND))",
        "SELECT * FROM bid JOIN auction FOR SYSTEM_TIME AS OF bid.`dateTime` ON bid.auction = auction.id",
        "INSERT INTO files SELECT auction FROM bid",
        "INSERT INTO files SELECT auction, url FROM bid",
        "INSERT INTO files (nun) SELECT auction FROM bid",
    ] {
        text.push_str(&plan(query));
        text.push_str("\n\n");
    }
    for query in [
        "INSERT INTO files SELECT auction, COUNT(*) FROM bid GROUP BY auction",
        "SELECT COUNT(*) FROM TABLE(SESSION((SELECT a.`dateTime` AS ts FROM clicks AS a JOIN clicks AS p ON a.id = p.id), DESCRIPTOR(ts), INTERVAL '1' SECOND)) GROUP BY window_start, window_end",
        "SELECT *, ROW_NUMBER() OVER (PARTITION BY auction ORDER BY `dateTime`) AS rn FROM bid",
        "SELECT id FROM clicks ORDER BY id",
    ] {
        match run(query) {
            Ok(result) => text.push_str(&format!("{result:?}")),
            Err(error) => text.push_str(&error.render(query, None)),
        }
        text.push_str("\n\n");
    }
    expect_test::expect![[r#"
        1:16: Column 'nope' not found in any table
           |
         1 | EXPLAIN SELECT nope FROM bid
           |                ^^^^

        1:16: Column 'auctoin' not found in any table; did you mean 'auction'?
           |
         1 | EXPLAIN SELECT auctoin FROM bid
           |                ^^^^^^^

        1:16: Table 'x' not found
           |
         1 | EXPLAIN SELECT x.auction FROM bid
           |                ^^^^^^^^^

        1:16: Column 'id' is ambiguous; qualify it with a table name
           |
         1 | EXPLAIN SELECT id FROM auction JOIN person ON auction.seller = person.id
           |                ^^

        1:16: Expression 'auction' is not being grouped
           |
         1 | EXPLAIN SELECT auction, COUNT(*) FROM bid
           |                ^^^^^^^

        1:42: ORDER BY position 2 is out of range: the select list has only 1 column(s)
           |
         1 | EXPLAIN SELECT auction FROM bid ORDER BY 2
           |                                          ^

        1:39: LIMIT expects a non-negative integer, but found `auction`
           |
         1 | EXPLAIN SELECT auction FROM bid LIMIT auction
           |                                       ^^^^^^^

        1:51: Expression 'price' is not in the select clause
           |
         1 | EXPLAIN SELECT DISTINCT auction FROM bid ORDER BY price
           |                                                   ^^^^^

        Calc(select=[w0$o0 AS EXPR$0])
        +- OverAggregate(partitionBy=[auction], orderBy=[dateTime ASC], window=[ RANGE BETWEEN UNBOUNDED PRECEDING AND CURRENT ROW], select=[*, SUM(price) AS w0$o0])
           +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction, price, dateTime])

        Join(joinType=[LeftSemiJoin], where=[(auction = id)], select=[auction, bidder, price, channel, url, dateTime, extra])
        :- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction, bidder, price, channel, url, dateTime, extra])
        +- TableSourceScan(table=[[default_catalog, default_database, auction, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id])

        Calc(select=[auction])
        +- Correlate(invocation=[UNNEST($REPEATED(($left - $right)))], select=[auction, $left, $right, $repeated], joinType=[INNER])
           +- GroupAggregate(groupBy=[auction], select=[auction, COUNT($left) AS $left, COUNT($right) AS $right])
              +- Union(all=[true], union=[auction, $left, $right])
                 :- Calc(select=[auction, 1 AS $left, null:INT AS $right])
                 :  +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction])
                 +- Calc(select=[id, null:INT AS $left, 1 AS $right])
                    +- TableSourceScan(table=[[default_catalog, default_database, auction, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id])

        Calc(select=[$key0 AS auction])
        +- GroupAggregate(groupBy=[auction, $e], select=[auction, $e])
           +- Union(all=[true], union=[auction, $e])
              :- Calc(select=[auction, 0:BIGINT AS $e])
              :  +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction])
              +- Calc(select=[null:BIGINT AS auction, 1:BIGINT AS $e])
                 +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[auction])

        1:16: TUMBLE_START needs TUMBLE(`dateTime`, INTERVAL '2' SECOND) in GROUP BY
           |
         1 | EXPLAIN SELECT TUMBLE_START(`dateTime`, INTERVAL '2' SECOND) FROM bid GROUP BY TUMBLE(`dateTime`, INTERVAL '1' SECOND)
           |                ^^^^^^^^^^^^

        1:58: The window function TUMBLE requires the timecol is a time attribute type, but is BIGINT
           |
         1 | EXPLAIN SELECT * FROM TABLE(TUMBLE(TABLE bid, DESCRIPTOR(price), INTERVAL '1' SECOND))
           |                                                          ^^^^^

        1:32: Temporal Table Join requires primary key in versioned table, but no primary key can be found; declare PRIMARY KEY (…) NOT ENFORCED on it, or keep the last row of each key by ROW_NUMBER() OVER (PARTITION BY key ORDER BY rowtime DESC) = 1
           |
         1 | EXPLAIN SELECT * FROM bid JOIN auction FOR SYSTEM_TIME AS OF bid.`dateTime` ON bid.auction = auction.id
           |                                ^^^^^^^

        1:21: Column types of query result and sink for 'default_catalog.default_database.files' do not match.
        Cause: Different number of columns.

        Query schema: [auction: BIGINT]
        Sink schema:  [auction: BIGINT, num: BIGINT]
           |
         1 | EXPLAIN INSERT INTO files SELECT auction FROM bid
           |                     ^^^^^

        1:21: Column types of query result and sink for 'default_catalog.default_database.files' do not match.
        Cause: Incompatible types for sink column 'num' at position 1.

        Query schema: [auction: BIGINT, url: STRING]
        Sink schema:  [auction: BIGINT, num: BIGINT]
           |
         1 | EXPLAIN INSERT INTO files SELECT auction, url FROM bid
           |                     ^^^^^

        1:28: Unknown target column 'nun' of table 'default_catalog.default_database.files'; did you mean 'num'?
           |
         1 | EXPLAIN INSERT INTO files (nun) SELECT auction FROM bid
           |                            ^^^

        1:13: Table sink 'default_catalog.default_database.files' doesn't support consuming update changes which is produced by node GroupAggregate(groupBy=[auction], select=[auction, COUNT(*) AS EXPR$0]). To append each change as a row, put the query into a view, and select from TO_CHANGELOG(input => TABLE view)
           |
         1 | INSERT INTO files SELECT auction, COUNT(*) FROM bid GROUP BY auction
           |             ^^^^^

        1:1: A regular join of unbounded inputs does not preserve event-time (rowtime) attributes: apply windows before the join, or use an interval join
           |
         1 | SELECT COUNT(*) FROM TABLE(SESSION((SELECT a.`dateTime` AS ts FROM clicks AS a JOIN clicks AS p ON a.id = p.id), DESCRIPTOR(ts), INTERVAL '1' SECOND)) GROUP BY window_start, window_end
           | ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^

        1:1: cannot read bid: No such file or directory (os error 2)
           |
         1 | SELECT *, ROW_NUMBER() OVER (PARTITION BY auction ORDER BY `dateTime`) AS rn FROM bid
           | ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^

        1:1: ORDER BY: table 'default_catalog.default_database.clicks' is unbounded, so the first rows are never final. Add a LIMIT to get a continuously updated Top-N, sort insert-only rows by ascending event time, rank rows within windows, or read a bounded table
           |
         1 | SELECT id FROM clicks ORDER BY id
           | ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^

    "#]].assert_eq(&text);
}

#[test]
fn execution_plan_shows_exchange_distributions() {
    let execution = |query: &str| match run(&format!("SET 'parallelism.default' = '2'; EXPLAIN {query}")) {
        Ok(StatementResult::Text(text)) => {
            text.split_once("== Optimized Execution Plan ==\n").expect("the heading").1.to_owned()
        }
        other => panic!("{other:?}"),
    };
    expect_test::expect![[r#"
        Sink(table=[default_catalog.default_database.collect])
        +- GroupAggregate(groupBy=[name], select=[name, COUNT(*) AS EXPR$0])
           +- Exchange(distribution=[hash[name]])
              +- Calc(select=[name])
                 +- Join(joinType=[InnerJoin], where=[(bidder = id)], select=[bidder, id, name])
                    :- Exchange(distribution=[hash[bidder]])
                    :  +- Calc(select=[bidder])
                    :     +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[bidder, dateTime])
                    +- Exchange(distribution=[hash[id]])
                       +- Calc(select=[id, name])
                          +- TableSourceScan(table=[[default_catalog, default_database, person, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[id, name, dateTime])"#]].assert_eq(&execution(
        "SELECT p.name, COUNT(*) FROM (SELECT bidder FROM bid) AS b JOIN (SELECT id, name FROM person) AS p \
         ON b.bidder = p.id GROUP BY p.name",
    ));
    expect_test::expect![[r#"
        Sink(table=[default_catalog.default_database.collect])
        +- GroupAggregate(select=[COUNT(*) AS EXPR$0])
           +- Exchange(distribution=[single])
              +- Calc(select=[])
                 +- TableSourceScan(table=[[default_catalog, default_database, words]], fields=[line])"#]]
    .assert_eq(&execution("SELECT COUNT(*) FROM words"));
}

/// The uids of a job's operators, with one line per task.
fn uids(statement: &str) -> String {
    const TABLES: &str = "
        CREATE TABLE generated (
          k BIGINT, price DECIMAL(10, 2), rate DOUBLE, name STRING, ts TIMESTAMP(3),
          WATERMARK FOR ts AS ts - INTERVAL '4' SECOND
        ) WITH ('connector' = 'datagen', 'number-of-rows' = '1');
        CREATE TABLE names (id BIGINT, name STRING) WITH ('connector' = 'datagen', 'number-of-rows' = '1');
        CREATE TABLE counts (k BIGINT, num BIGINT) WITH ('connector' = 'print');
        CREATE TABLE texts (a BIGINT, b STRING, c BIGINT) WITH ('connector' = 'print');";
    match run(&format!("{TABLES}{statement}")) {
        Ok(StatementResult::Job(job)) => {
            let describe_task =
                |v: &streamkeeper_dataflow::graph::Vertex| format!("{}: {}\n", v.name, v.operators.join(" "));
            job.graph.vertices.iter().map(describe_task).collect()
        }
        other => panic!("{other:?}"),
    }
}

/// Checkpoints are restored by these uids. Changing the uid of a statement invalidates its existing
/// checkpoints.
#[test]
fn operator_uids_are_stable() {
    expect_test::expect![[r#"
        generated[Source] -> Calc -> WindowAggregate -> counts[Sink]: 15127921a44d45de667dfa84b6f92f16 00e9d8e56497339aea9437946df87c5a c465e207024d634f9245c21d2cf8a22e e40e69ad3b469a8be4618ac8dbc1fd3f
    "#]].assert_eq(&uids(
        "INSERT INTO counts SELECT k, COUNT(*) FROM TABLE(TUMBLE(TABLE generated, DESCRIPTOR(ts), INTERVAL '10' \
         SECOND)) WHERE price > 1.5 AND rate < 0.1 AND name LIKE 'a%' GROUP BY k, window_start, window_end",
    ));
    expect_test::expect![[r#"
        generated[Source] -> Calc: 5f9a2643e251b9b919bc3b0ad4041fd3 c91c26b61f39b4e12dc7f5a6a70c69a7
        names[Source]: 258b982bfe4701dcdd5cf4d22eb2f91b
        Join -> Calc -> GroupAggregate -> texts[Sink]: d0ae5f5305cbbfea6bacf692abc7c4b8 7c5079fc38f192b1700ea8bb1321fd85 e3e86b72fbff9d4be2e0b1f1a43862f1 f5de644a9925b3397aa387425c1bdff2
    "#]].assert_eq(&uids(
        "INSERT INTO texts SELECT g.k, n.name, COUNT(DISTINCT g.price) FROM (SELECT k, price FROM generated) AS g \
         LEFT JOIN names AS n ON g.k = n.id GROUP BY g.k, n.name",
    ));
}

/// The sink's state is restorable with or without an enforcer for its NOT NULL constraint.
#[test]
fn not_null_enforcer_does_not_change_the_sink_uid() {
    let sink = |constraint: &str| {
        let uids = uids(&format!(
            "CREATE TABLE numbers (k BIGINT NOT NULL) WITH ('connector' = 'datagen', 'number-of-rows' = '1');
             CREATE TABLE o (k BIGINT{constraint}) WITH ('connector' = 'print'); INSERT INTO o SELECT k FROM numbers"
        ));
        uids.split_whitespace().last().map(str::to_owned)
    };
    assert_eq!(sink(" NOT NULL"), sink(""));
}

#[test]
fn uid_depends_on_operator_logic_and_not_on_aliases() {
    let renamed = |name: &str| {
        uids(&format!("INSERT INTO counts SELECT {name} + 1, 1 FROM (SELECT k AS {name} FROM generated)"))
    };
    assert_eq!(renamed("a"), renamed("b"));
    let limit =
        |limit: &str| uids(&format!("INSERT INTO counts SELECT k, 1 FROM generated WHERE k > {limit}"));
    assert_ne!(limit("1"), limit("2"));
    let text =
        |text: &str| uids(&format!("INSERT INTO counts SELECT k, 1 FROM generated WHERE name IN ({text})"));
    assert_ne!(text("'a, b', 'c'"), text("'a', 'b, c'"));
}

#[test]
fn union_does_not_rebalance_updating_input() {
    let parallelism = |query: &str| {
        let job = run(&format!("SET 'parallelism.default' = '3'; {query}"));
        let Ok(StatementResult::Job(job)) = job else { panic!("expected a job: {job:?}") };
        job.graph
            .vertices
            .iter()
            .find(|vertex| vertex.name.contains("Union"))
            .map(|vertex| vertex.parallelism)
    };
    // One subtask emits and retracts these rows. With two downstream subtasks, a retraction could overtake
    // its row.
    let missing = "SELECT id FROM clicks WHERE id NOT IN (SELECT id FROM clicks)";
    assert_eq!(parallelism(&format!("{missing} UNION ALL SELECT id FROM clicks")), Some(1));
    assert_eq!(parallelism("SELECT id FROM clicks UNION ALL SELECT id FROM clicks"), Some(3));
}

#[test]
fn group_window_proctime_is_planned_as_proctime() {
    let plan = plan(
        "SELECT COUNT(*) AS n, TUMBLE_PROCTIME(`dateTime`, INTERVAL '1' MINUTE) AS at FROM bid
         GROUP BY TUMBLE(`dateTime`, INTERVAL '1' MINUTE)",
    );
    assert!(plan.starts_with("Calc(select=[EXPR$0 AS n, PROCTIME() AS at])"), "{plan}");
}

#[test]
fn limit_on_sorted_or_updating_unbounded_input_becomes_a_top_n() {
    let uses_top_n = |query: &str| match run(&format!("EXPLAIN {query}")) {
        Ok(StatementResult::Text(text)) => text.contains("Rank(") && run(query).is_ok(),
        other => panic!("{other:?}"),
    };
    assert!(uses_top_n("SELECT id FROM clicks ORDER BY id DESC LIMIT 3"));
    assert!(uses_top_n("SELECT id, COUNT(*) AS n FROM clicks GROUP BY id LIMIT 3"));
    assert!(!uses_top_n("SELECT id FROM clicks LIMIT 3"));
}

fn error_message(text: &str) -> String {
    run(text).expect_err(text).to_string()
}

#[test]
fn explain_rejects_the_same_statements_as_execution_except_for_missing_files() {
    let table = "CREATE TABLE t (a INT) WITH ('connector' = 'filesystem', 'path' = 'a', 'format' = 'csv', 'pth' = 'b');";
    for (before, statement) in [
        ("", "SELECT * FROM clicks ORDER BY id"),
        ("", "SELECT LEAD(id) OVER (ORDER BY PROCTIME()) FROM clicks"),
        ("", "INSERT INTO files SELECT id, COUNT(*) FROM clicks GROUP BY id"),
        (table, "SELECT * FROM t"),
    ] {
        assert_eq!(
            error_message(&format!("{before} EXPLAIN {statement}")),
            error_message(&format!("{before} {statement}"))
        );
    }
    let totals = "INSERT INTO files SELECT auction, COUNT(*) FROM bid GROUP BY auction";
    assert!(run(totals).is_err() && run(&format!("EXPLAIN {totals}")).is_ok());
}

#[test]
fn unknown_function_is_reported_instead_of_a_grouping_error() {
    for call in ["mean(price)", "mean(DISTINCT price) FILTER (WHERE price > 1)", "ABS(mean(ABS(price)))"] {
        let message = error_message(&format!("SELECT auction, {call} FROM bid GROUP BY auction"));
        assert_eq!(
            message,
            "No match found for function signature MEAN; in Flink SQL, use AVG(CAST(x AS DOUBLE)) [SQLSTATE 42883]"
        );
    }
    assert!(error_message("SELECT ABS(price) FROM bid GROUP BY auction").contains("is not being grouped"));
}

#[test]
fn keywords_top_and_user_are_valid_identifiers() {
    assert!(run("SELECT top, user FROM (SELECT DISTINCT top FROM (VALUES (1)) AS t (top)), (VALUES (2)) AS u (user)").is_ok());
}

#[test]
fn time_attribute_lost_in_a_regular_join_stays_lost_after_grouping() {
    let message = error_message(
        "WITH grouped AS (SELECT DISTINCT a.id, a.`dateTime` FROM clicks AS a JOIN clicks AS b ON a.id = b.id)
         SELECT COUNT(*) FROM TABLE(SESSION(TABLE grouped, DESCRIPTOR(`dateTime`), INTERVAL '1' SECOND))
         GROUP BY window_start, window_end",
    );
    assert!(message.contains("A regular join of unbounded inputs"), "{message}");
}

const MODEL: &str =
    "CREATE MODEL m INPUT (text STRING) OUTPUT (url STRING) WITH ('provider' = 'openai', 'model' = 'small',
    'endpoint' = 'http://127.0.0.1:1/v1/chat/completions', 'api-key' = 'sk-secret');";

#[test]
fn filters_and_projections_are_pushed_below_ml_predict() {
    let query =
        "SELECT url0 FROM ML_PREDICT(TABLE bid, MODEL m, DESCRIPTOR(extra)) WHERE price > 1 AND url0 <> 'no'";
    let Ok(StatementResult::Text(text)) = run(&format!("{MODEL} EXPLAIN {query}")) else {
        panic!("EXPLAIN returned no text")
    };
    let (_, optimized) = text.split_once("== Optimized Execution Plan ==\n").expect("the heading");
    expect_test::expect![[r#"
        Sink(table=[default_catalog.default_database.collect])
        +- Calc(select=[url0], where=[(url0 <> 'no')])
           +- MLPredict(invocation=[ML_PREDICT(MODEL m, DESCRIPTOR(extra))], select=[extra, url0])
              +- Exchange(distribution=[forward])
                 +- Calc(select=[extra], where=[(price > 1:BIGINT)])
                    +- TableSourceScan(table=[[default_catalog, default_database, bid, watermark=[(dateTime - +0 00:00:04.000:INTERVAL SECOND(3))]]], fields=[price, dateTime, extra], filterColumns=[price])"#]].assert_eq(optimized);
}

#[test]
fn invalid_models_and_ml_predict_calls_are_rejected_during_planning() {
    for (valid, invalid, expected) in [
        ("'openai'", "'other'", "the only supported provider"),
        ("/chat/completions", "", "a URL that ends with"),
        ("/chat/completions", "/embeddings", "of the type ARRAY<FLOAT>"),
        ("text STRING", "text INT", "one INPUT column"),
        ("url STRING", "url STRING, why STRING METADATA", "`error-string` STRING"),
        ("'model' = 'small'", "'model' = 's', 'temprature' = '1'", "(model `m`)"),
        ("'model' = 'small'", "'model' = 's', 'budget.total' = '0'", "'budget.total' of model `m`"),
        ("'model' = 'small'", "'model' = 's', 'max-context-size' = '9'", "tokens are not counted"),
        ("'model' = 'small',", "", "missing for model `m`"),
    ] {
        let message = error_message(&MODEL.replace(valid, invalid));
        assert!(message.contains(expected) && !message.contains("sk-secret"), "{message}");
    }
    let totals = "CREATE VIEW v AS SELECT CAST(COUNT(*) AS STRING) AS n FROM clicks;";
    for (arguments, expected) in [
        ("TABLE bid, MODEL other, DESCRIPTOR(url)", "model `other` does not exist"),
        ("TABLE bid, MODEL m, DESCRIPTOR(price)", "expects a STRING"),
        ("TABLE bid, MODEL m", "DESCRIPTOR(column)"),
        ("TABLE bid, MODEL m, DESCRIPTOR(url), MAP['max-concurrent-operations', '0']", "expected 1 to 1000"),
        ("TABLE v, MODEL m, DESCRIPTOR(n)", "doesn't support consuming update"),
    ] {
        let message = error_message(&format!("{MODEL} {totals} SELECT * FROM ML_PREDICT({arguments})"));
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn model_api_key_is_redacted_and_included_only_in_jobs_that_use_it() {
    let shown = run(&format!("{MODEL} SHOW CREATE MODEL m"));
    assert!(
        matches!(&shown, Ok(StatementResult::Text(text)) if text.contains("'api-key' = '******'")),
        "{shown:?}"
    );
    let has_key = |statements: &str| match run(&format!("{MODEL} {statements}")) {
        Ok(StatementResult::Job(job)) => job.definitions.concat().contains("sk-secret"),
        other => panic!("{other:?}"),
    };
    let uses_model = "CREATE VIEW v AS SELECT * FROM ML_PREDICT((SELECT 'a' AS s), MODEL m, DESCRIPTOR(s)); SELECT * FROM v;";
    assert!(has_key(uses_model) && !has_key(&format!("{uses_model} SELECT 1")));
}
