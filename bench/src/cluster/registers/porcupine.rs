//! Checks whether the reads and writes of one key are linearizable, with the library Porcupine.
//!
//! It is built only with the feature `porcupine`. `registers.rs` then asserts that its own checker,
//! which uses a different algorithm, has the same result.

use porcupine_rs::{Model, Operation, check_operations};

use super::{RegisterAction, RegisterOperation};

#[derive(Clone)]
struct Register;

impl Model for Register {
    type State = Option<u64>;
    type Op = RegisterOperation;
    type Metadata = ();

    fn init() -> Self::State {
        None
    }

    fn step(state: &Self::State, operation: &Self::Op) -> (bool, Self::State) {
        let value = Some(operation.value);
        (operation.action != RegisterAction::Read || *state == value, value)
    }
}

pub(super) fn is_linearizable(operations: &[RegisterOperation]) -> bool {
    let history = operations.iter().map(|operation| Operation::<Register> {
        client_id: None,
        call_time: operation.sent.cast_signed(),
        return_time: operation.replied.cast_signed(),
        op: *operation,
        metadata: None,
    });
    check_operations(&history.collect::<Vec<_>>())
}
