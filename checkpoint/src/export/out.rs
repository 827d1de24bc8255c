//! Files on their way to a directory: none has its name before all are whole.
//!
//! Invariant: dropping it, whatever happened, leaves nothing but what has its name. Whoever is killed leaves files that begin with a dot and
//! end with `.part`; the next export of the same name takes their place.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::ExportError;

#[derive(Debug)]
pub(super) struct OutDir {
    directory: PathBuf,
    /// In the order in which they get their names.
    files: Vec<OutFile>,
    /// That never get a name.
    spools: Vec<PathBuf>,
}

#[derive(Debug)]
struct OutFile {
    file: Arc<File>,
    part: PathBuf,
    path: PathBuf,
}

impl OutFile {
    /// Gives it its name, and answers its length.
    fn publish(&self) -> Result<u64, ExportError> {
        let OutFile { file, part, path } = self;
        let bytes = file.metadata().map_err(failed(part, "inspect"))?.len();
        // A link, unlike a rename, takes nobody's place. Some file systems have none.
        match std::fs::hard_link(part, path) {
            Ok(()) => Ok(bytes),
            Err(_) if path.symlink_metadata().is_ok() => Err(ExportError::Exists { path: path.clone() }),
            Err(_) => std::fs::rename(part, path).map(|()| bytes).map_err(failed(path, "name")),
        }
    }
}

/// An error of a file, with what was tried.
pub(super) fn failed(path: &Path, action: &'static str) -> impl FnOnce(std::io::Error) -> ExportError {
    let path = path.to_owned();
    move |source| ExportError::File { path, action, source }
}

/// A name that is one component of a path, whatever a table is called; two tables never have one.
#[cfg(any(test, feature = "parquet"))]
pub(super) fn file_name(text: &str) -> String {
    let mut name = String::with_capacity(text.len());
    for (place, byte) in text.bytes().enumerate() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'-' => name.push(byte as char),
            b'.' if place > 0 => name.push('.'),
            _ => name.push_str(&format!("%{byte:02x}")),
        }
    }
    name
}

impl OutDir {
    /// Creates the directory.
    pub(super) fn create(directory: &Path) -> Result<Self, ExportError> {
        std::fs::create_dir_all(directory).map_err(failed(directory, "create"))?;
        Ok(OutDir { directory: directory.to_owned(), files: Vec::new(), spools: Vec::new() })
    }

    fn open(part: &Path) -> Result<Arc<File>, ExportError> {
        let opened = File::options().read(true).write(true).create(true).truncate(true).open(part);
        opened.map(Arc::new).map_err(failed(part, "create"))
    }

    /// A file that gets this name in the end, and its path then.
    pub(super) fn file(&mut self, name: &str) -> Result<(Arc<File>, PathBuf), ExportError> {
        let path = self.directory.join(name);
        if path.symlink_metadata().is_ok() {
            return Err(ExportError::Exists { path });
        }
        let part = self.directory.join(format!(".{name}.part"));
        let file = Self::open(&part)?;
        self.files.push(OutFile { file: file.clone(), part, path: path.clone() });
        Ok((file, path))
    }

    /// A file that goes again.
    pub(super) fn spool(&mut self, name: &str) -> Result<(Arc<File>, PathBuf), ExportError> {
        let part = self.directory.join(format!(".{name}.spool.part"));
        let file = Self::open(&part)?;
        self.spools.push(part.clone());
        Ok((file, part))
    }

    /// Gives the disk back that the spools take.
    pub(super) fn remove_spools(&mut self) -> Result<(), ExportError> {
        for part in self.spools.drain(..) {
            std::fs::remove_file(&part).map_err(failed(&part, "remove"))?;
        }
        Ok(())
    }

    /// Makes all files durable, and gives them their names. Answers paths and lengths.
    pub(super) fn publish(mut self) -> Result<Vec<(PathBuf, u64)>, ExportError> {
        self.remove_spools()?;
        for OutFile { file, part, .. } in &self.files {
            file.sync_all().map_err(failed(part, "sync"))?;
        }
        let mut published: Vec<(PathBuf, u64)> = Vec::new();
        for file in &self.files {
            match file.publish() {
                Ok(bytes) => published.push((file.path.clone(), bytes)),
                Err(error) => {
                    for (path, _) in published {
                        // The error that there is already is the one to hear of.
                        let _ = std::fs::remove_file(path);
                    }
                    return Err(error);
                }
            }
        }
        let directory = File::open(&self.directory).and_then(|directory| directory.sync_all());
        directory.map_err(failed(&self.directory, "sync"))?;
        Ok(published)
    }
}

impl Drop for OutDir {
    fn drop(&mut self) {
        for part in self.files.iter().map(|file| &file.part).chain(&self.spools) {
            // Not there any more, or there is an error already, and that is the one to hear of.
            let _ = std::fs::remove_file(part);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_name_leads_nowhere_else_and_is_nobody_elses() {
        assert_eq!(file_name("net.weight-1_a"), "net.weight-1_a");
        assert_eq!(file_name("../a b%"), "%2e.%2fa%20b%25");
        assert_eq!(file_name(".hidden"), "%2ehidden");
        assert_eq!(file_name("é"), "%c3%a9");
    }

    #[test]
    fn what_is_not_published_is_gone_and_nothing_is_written_over() {
        let home = tempfile::TempDir::new().expect("a folder");
        let names = || std::fs::read_dir(home.path()).expect("a folder").count();
        let mut out = OutDir::create(home.path()).expect("created");
        out.file("a").expect("a file");
        out.spool("b").expect("a spool");
        assert_eq!(names(), 2);
        drop(out);
        assert_eq!(names(), 0);
        let mut out = OutDir::create(home.path()).expect("created");
        out.file("a").expect("a file");
        std::fs::write(home.path().join("a"), "mine").expect("written");
        assert_matches!(out.publish(), Err(ExportError::Exists { .. }));
        let mut out = OutDir::create(home.path()).expect("created");
        out.file("0").expect("a file");
        out.file("b").expect("a file");
        std::fs::write(home.path().join("b"), "mine").expect("written");
        assert_matches!(out.publish(), Err(ExportError::Exists { .. }));
        std::fs::remove_file(home.path().join("b")).expect("all that is left, beside a");
        assert_eq!((names(), std::fs::read(home.path().join("a")).expect("there")), (1, b"mine".to_vec()));
        let mut out = OutDir::create(home.path()).expect("created");
        assert_matches!(out.file("a"), Err(ExportError::Exists { .. }));
    }
}
