//! `#[derive(KeyHash)]`. The hashes decide key groups in checkpoints, so they must never change.

use streamkeeper_dataflow::data::key_group::fold;
use streamkeeper_datastream::KeyHash;

#[derive(PartialEq, Eq, PartialOrd, Ord, Hash, KeyHash)]
#[key_hash(crate = "streamkeeper_datastream")]
struct Id<T>(T);

#[derive(PartialEq, Eq, PartialOrd, Ord, Hash, KeyHash)]
#[key_hash(crate = "streamkeeper_datastream")]
struct Account {
    bank: String,
    number: Option<Id<u64>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Hash, KeyHash)]
#[key_hash(crate = "streamkeeper_datastream")]
enum Payer {
    Anonymous,
    Card(u64),
    Shop { id: i32, is_online: bool },
}

#[test]
fn a_struct_hashes_like_the_tuple_of_its_fields() {
    let account = Account { bank: "north".to_owned(), number: Some(Id(7)) };
    assert_eq!(account.key_hash(), ("north".to_owned(), 7u64).key_hash());
}

#[test]
fn enum_hash_covers_the_variant_name_and_then_the_fields() {
    assert_eq!(Payer::Anonymous.key_hash(), "Anonymous".key_hash());
    assert_eq!(Payer::Card(7).key_hash(), fold("Card".key_hash(), 7u64.key_hash()));
    assert_eq!(Payer::Shop { id: 3, is_online: true }.key_hash(), ("Shop".to_owned(), 3, true).key_hash());
}
