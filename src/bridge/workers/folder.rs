//! The folder through which the workers of one user find each other. Only that user can enter it.
//!
//! A worker keeps each of its files locked, so an unlocked file belongs to a dead worker.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use ring::rand::{SystemRandom, generate};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::base::forks::withhold;

/// How long a worker waits for its turn, and how often it looks.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);
const TURN_POLL: Duration = Duration::from_millis(5);
/// How often a worker checks that no cleaner has removed its file.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The time within which running workers restore their files after a cleaner has removed the folder.
const REPAIR_TIME: Duration = Duration::from_millis(500);
const EXTENSION: &str = "worker";

#[derive(Clone)]
pub(super) struct Folder(PathBuf);

/// The content of a file.
#[derive(Serialize, Deserialize)]
struct Entry<T> {
    keys: Vec<String>,
    record: T,
}

/// A forked child shares the lock, so closing the file would not release it.
pub(super) struct Locked(File);

/// A worker's file, which is removed when this is dropped.
pub(super) struct Registration {
    folder: Folder,
    path: PathBuf,
    content: Vec<u8>,
    _lock: Locked,
}

impl Folder {
    /// Creates the folder in the first place that is usable.
    pub(super) fn find(temp_dir: &Path) -> io::Result<Self> {
        // A container with a read-only root file system still has `/dev/shm`.
        Self::open(temp_dir).or_else(|error| {
            let Some(folder) = Self::fallback() else { return Err(error) };
            if temp_dir.join(own_name()).exists() {
                static WARNED: Once = Once::new();
                WARNED.call_once(|| {
                    tracing::warn!(%error, "the workers use /dev/shm to find each other: remove the unusable folder, or change TMPDIR");
                });
            }
            Ok(folder)
        })
    }

    /// The folder of workers that cannot use their temporary folder.
    pub(super) fn fallback() -> Option<Self> {
        Self::open_existing("/dev/shm")
    }

    /// A folder that does not depend on the environment. Windows has none.
    pub(super) fn common() -> Option<Self> {
        Self::fallback().or_else(|| Self::open_existing("/tmp"))
    }

    fn open_existing(parent: &str) -> Option<Self> {
        let parent = Path::new(parent);
        (cfg!(unix) && parent.is_dir()).then(|| Self::open(parent).ok())?
    }

    fn open(parent: &Path) -> io::Result<Self> {
        let folder = Self(parent.join(own_name()));
        folder.turn_file().map(|_| folder)
    }

    /// The same text for all ways to name the folder.
    pub(super) fn canonical_name(&self) -> String {
        fs::canonicalize(&self.0).as_ref().unwrap_or(&self.0).display().to_string()
    }

    /// Waits until no other worker of this user has its turn.
    pub(super) async fn take_turn(&self) -> io::Result<Locked> {
        let file = self.turn_file()?;
        withhold(&file);
        let locking = async {
            while is_locked(file.try_lock())? {
                sleep(TURN_POLL).await;
            }
            io::Result::Ok(())
        };
        // A stalled process must not keep all others from starting.
        timeout(TURN_TIMEOUT, locking).await.unwrap_or(Ok(()))?;
        Ok(Locked(file))
    }

    /// Waits until running workers have restored their files, if the folder is new: a cleaner may just have removed it.
    pub(super) async fn await_repairs(&self) -> io::Result<()> {
        let age = self.turn_file()?.metadata()?.modified()?.elapsed().unwrap_or_default();
        sleep(REPAIR_TIME.saturating_sub(age)).await;
        Ok(())
    }

    /// The records of live workers with one of these keys. Removes the files of dead workers.
    pub(super) fn list<T: DeserializeOwned>(&self, keys: &[String]) -> io::Result<Vec<T>> {
        make_private(&self.0)?;
        let read = |path: PathBuf| {
            let file = File::open(&path).ok()?;
            if !is_locked(file.try_lock()).ok()? {
                let _ = fs::remove_file(path);
                return None;
            }
            serde_json::from_reader::<_, Entry<T>>(io::BufReader::new(file)).ok()
        };
        let paths = fs::read_dir(&self.0)?.flatten().map(|entry| entry.path());
        let entries =
            paths.filter(|path| path.extension().is_some_and(|it| it == EXTENSION)).filter_map(read);
        let is_sibling = |entry: &Entry<T>| entry.keys.iter().any(|key| keys.contains(key));
        Ok(entries.filter(is_sibling).map(|entry| entry.record).collect())
    }

    pub(super) fn register(&self, keys: &[String], record: &impl Serialize) -> io::Result<Registration> {
        self.write(serde_json::to_vec(&Entry { keys: keys.to_vec(), record })?)
    }

    /// Registers under these keys unless a live worker has, so that only one worker gives a warning.
    pub(super) async fn claim(&self, keys: &[String]) -> Option<Registration> {
        let _turn = self.take_turn().await.ok()?;
        self.list::<()>(keys).ok()?.is_empty().then(|| self.register(keys, &()).ok())?
    }

    fn write(&self, content: Vec<u8>) -> io::Result<Registration> {
        make_private(&self.0)?;
        let path = self.0.join(format!("{}.{EXTENSION}", unique_name()?));
        // Under its final name, the file is complete and locked from the start.
        let draft = path.with_extension("new");
        let publish = || {
            fs::write(&draft, &content)?;
            let file = File::open(&draft)?;
            withhold(&file);
            file.lock_shared()?;
            fs::rename(&draft, &path)?;
            io::Result::Ok(Locked(file))
        };
        let lock = publish().inspect_err(|_| _ = fs::remove_file(&draft))?;
        Ok(Registration { folder: self.clone(), path, content, _lock: lock })
    }

    /// The file is never written, so it is as old as its last modification.
    fn turn_file(&self) -> io::Result<File> {
        make_private(&self.0)?;
        File::options().write(true).create(true).truncate(false).open(self.0.join("turn"))
    }
}

impl Registration {
    /// Restores the file whenever a cleaner has removed it. Never returns.
    pub(super) async fn keep(mut self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if !self.path.exists()
                && let Ok(restored) = self.folder.write(self.content.clone())
            {
                self = restored;
            }
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// The process id alone would not do, because containers can share the folder.
pub(super) fn unique_name() -> io::Result<String> {
    let random = generate(&SystemRandom::new()).map_err(|_| io::Error::other("no random numbers"))?;
    Ok(format!("{}-{:016x}", std::process::id(), u64::from_le_bytes(random.expose())))
}

fn is_locked(attempt: Result<(), TryLockError>) -> io::Result<bool> {
    match attempt {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

#[cfg(unix)]
fn own_name() -> String {
    format!("roomcast-{}", rustix::process::geteuid().as_raw())
}

/// Creates the folder, and checks that no other user has prepared it.
#[cfg(unix)]
fn make_private(folder: &Path) -> io::Result<()> {
    use std::os::unix::fs::{DirBuilderExt, MetadataExt};

    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let found = fs::symlink_metadata(folder)?;
    if found.is_dir() && found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o077 == 0 {
        return Ok(());
    }
    Err(io::Error::other(format!("{} is not a private folder of this user", folder.display())))
}

/// On Windows, the temporary folder is in the user's profile.
#[cfg(not(unix))]
fn own_name() -> String {
    "roomcast".to_owned()
}

#[cfg(not(unix))]
fn make_private(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::variables::temp_dir;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn files_match_the_released_bytes() {
        let mut recording = Recording::of("worker file");
        let folder = Folder(temp_dir().join(format!("roomcast-test-{}", unique_name().unwrap())));
        folder.turn_file().unwrap();
        let turn = fs::read_dir(&folder.0).unwrap().next().unwrap().unwrap().file_name();
        recording.check_bytes("name of the turn", turn.as_encoded_bytes());
        let keys = ["one".to_owned(), "other".to_owned()];
        let registration = folder.register(&keys, &7).unwrap();
        recording.check_bytes("extension", registration.path.extension().unwrap().as_encoded_bytes());
        recording.check_bytes("content", fs::read(&registration.path).unwrap());
        assert_eq!(folder.list::<u8>(&keys[1..]).unwrap(), [7]);
        drop(registration);
        fs::remove_dir_all(folder.0).unwrap();
    }
}
