use std::sync::Arc;

use object_store::memory::InMemory;

use super::*;
use crate::checkpoint::storage::{CheckpointStore, Pointer};
use crate::snapshot::manifest::VERSION;
use crate::snapshot::manifest::tests::manifest;

/// The backing store of one checkpoint chain. Each storage opens it as a separate process would.
enum Backend {
    Directory(tempfile::TempDir),
    S3(Arc<InMemory>),
}

impl Backend {
    fn all() -> [Self; 2] {
        [Self::Directory(tempfile::tempdir().expect("temp dir")), Self::S3(Arc::default())]
    }

    fn open(&self) -> CheckpointStorage {
        match self {
            Self::Directory(root) => {
                CheckpointStorage::directory(root.path(), "l").expect("the directory is created")
            }
            Self::S3(store) => {
                let storage = CheckpointStorage::new(store.clone(), "s3://b/l".into(), "l", true);
                let mut storage = storage.expect("a runtime");
                storage.is_remote = true;
                storage
            }
        }
    }
}

fn write(storage: &CheckpointStorage, checkpoint: CheckpointId, job: &str) -> Result<u64, Error> {
    storage.write_manifest(&Manifest { checkpoint, job: job.into(), ..manifest() })
}

fn pointer(retained: &[CheckpointId]) -> Pointer {
    Pointer { v: VERSION, retained: retained.to_vec(), kept: Vec::new() }
}

/// An owner that has completed checkpoints 1 and 2, and written the manifest of 3.
fn owner_with_checkpoints(backend: &Backend) -> CheckpointStorage {
    let owner = backend.open();
    for checkpoint in 1..=3 {
        write(&owner, checkpoint, "old").expect("the write succeeds");
    }
    owner.publish(&pointer(&[1, 2])).expect("the chain is new");
    owner
}

fn named_resume_point(checkpoint: CheckpointId) -> ResumePoint {
    ResumePoint::Named { checkpoint, keep: false }
}

fn claim_outcome(storage: &CheckpointStorage, resume: ResumePoint) -> Result<CheckpointId, String> {
    match storage.claim(resume).expect("the claim succeeds") {
        ResumeOutcome::Owned(manifest) => Ok(manifest.checkpoint),
        ResumeOutcome::Fork(reason) => Err(reason),
    }
}

#[test]
fn chain_is_forked_if_it_has_a_live_owner_or_a_newer_checkpoint() {
    for backend in Backend::all() {
        let owner = owner_with_checkpoints(&backend);
        assert!(backend.open().has_live_owner().expect("the pointer is readable"));
        for (resume, reason) in [
            (ResumePoint::Latest, "alive"),
            (named_resume_point(2), "alive"),
            (named_resume_point(1), "newer"),
        ] {
            let forked = claim_outcome(&backend.open(), resume);
            assert!(forked.as_ref().is_err_and(|why| why.contains(reason)), "{resume:?}: {forked:?}");
        }
        owner.publish(&pointer(&[2, 3])).expect("the storage is still the owner");
        owner.release();
        assert!(
            claim_outcome(&backend.open(), named_resume_point(2)).is_err_and(|why| why.contains("newer"))
        );
        assert_eq!(owner.checkpoint_ids().expect("the chain is listed"), [1, 2, 3].into());
    }
}

#[test]
fn claim_deletes_unfinished_checkpoints_and_never_reuses_their_ids() {
    for backend in Backend::all() {
        let owner = owner_with_checkpoints(&backend);
        // The owner dies before it deletes checkpoint 1.
        owner.publish(&pointer(&[2])).expect("the storage is the owner");
        owner.release();
        // Acquire the chain twice. The first successor dies before it completes a checkpoint.
        for _ in 0..2 {
            let successor = backend.open();
            assert_eq!(claim_outcome(&successor, ResumePoint::Latest), Ok(2));
            assert_eq!(successor.checkpoint_ids().expect("the chain is listed"), [2].into());
            assert_eq!(successor.last_checkpoint_id().expect("the chain is listed"), 3);
        }
    }
}

#[test]
fn specified_checkpoint_newer_than_the_pointer_becomes_the_latest() {
    let backend = Backend::Directory(tempfile::tempdir().expect("temp dir"));
    owner_with_checkpoints(&backend).release();
    let successor = backend.open();
    assert_eq!(claim_outcome(&successor, ResumePoint::Named { checkpoint: 3, keep: true }), Ok(3));
    assert_eq!(successor.load(), Ok(Some(Pointer { kept: vec![3], ..pointer(&[1, 2, 3]) })));
}

#[test]
fn an_owner_that_lost_its_lease_is_fenced() {
    for backend in Backend::all() {
        let old = owner_with_checkpoints(&backend);
        old.ownership.drop_lease();
        let new = backend.open();
        assert_eq!(claim_outcome(&new, ResumePoint::Latest), Ok(2));
        write(&new, 4, "new").expect("the storage is the owner");
        new.publish(&pointer(&[4])).expect("the storage is the owner");

        let is_fenced = |error: String| error.contains("another process");
        assert!(old.publish(&pointer(&[3])).is_err_and(|error| is_fenced(error.into())));
        assert!(write(&old, 4, "old").is_err_and(|error| is_fenced(error.to_string())));
        assert!(old.manifest(2).is_err_and(|error| is_fenced(error.to_string())));
        old.delete_but_for(&[1], [2].into_iter(), true);
        assert!(old.fencing_error().is_some() && new.fencing_error().is_none());
        assert_eq!(
            (new.manifest(4).expect("the manifest is readable").job.as_str(), new.load()),
            ("new", Ok(Some(pointer(&[4]))))
        );
        assert!(new.manifest(1).is_ok(), "a fenced owner deletes nothing");
        assert_eq!(new.state_object_name(5, "w") != old.state_object_name(5, "w"), new.is_remote);
    }
}

#[test]
fn owner_recreates_its_deleted_pointer_and_lock_file() {
    for backend in Backend::all() {
        let owner = owner_with_checkpoints(&backend);
        [POINTER_FILE, LOCK_FILE].into_iter().for_each(|name| owner.delete_object(&owner.path(name)));
        write(&owner, 4, "old").expect("there is no other owner");
        owner.publish(&pointer(&[4])).expect("there is no other owner");
        assert!(backend.open().has_live_owner().expect("the pointer is readable"));
    }
}

#[cfg(target_os = "linux")]
#[test]
fn process_exit_is_detected_only_on_the_same_host() {
    let this = lease::current_process_identity();
    let (scope, _) = this.rsplit_once('/').expect("/proc is mounted");
    let exited =
        [this.clone(), format!("{scope}/{}", u32::MAX), format!("other/{}", u32::MAX), String::new()];
    assert_eq!(exited.map(|process| lease::has_exited(&process)), [false, true, false, false]);
}
