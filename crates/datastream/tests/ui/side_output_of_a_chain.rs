use streamkeeper_datastream::{OutputTag, StreamExecutionEnvironment};

fn main() {
    let env = StreamExecutionEnvironment::new();
    let numbers = env.from_collection([1u8, 2, 3]).boxed();
    numbers.side_output(&OutputTag::<u8>::new("odd")).print();
}
