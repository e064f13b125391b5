// Running totals per customer, from topic to topic, exactly once.
//
//     cargo run --example kafka_totals -- localhost:9092 orders totals
//
// The topics have to be there, and the first has records such as `{"customer": "ann", "amount": 12.5}`. It ends at the last of them.

use serde::{Deserialize, Serialize};
use streamkeeper::prelude::*;

#[derive(Debug, Clone, Serialize, Deserialize, Record)]
struct Total {
    customer: String,
    amount: f64,
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [servers, orders, totals] = arguments.as_slice() else {
        return Err("three arguments are needed: SERVERS TOPIC TOPIC".into());
    };
    let env = StreamExecutionEnvironment::new();
    env.from_source(KafkaSource::<Total>::new(servers, orders).earliest().bounded())
        .key_by(|order| order.customer.clone())
        .reduce(|sum, order| Total { amount: sum.amount + order.amount, ..sum })
        .sink_to(KafkaSink::new(servers, totals).exactly_once("kafka-totals"));
    env.execute("totals per customer")?;
    Ok(())
}
