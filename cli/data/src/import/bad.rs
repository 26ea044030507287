//! Copies an import's bad records verbatim to a file, so that they can be fixed and imported again.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use coracle_cli_base::args::RecordFormat;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::files;

use rustix::fs::{FallocateFlags, fallocate};

use super::table::Layout;

/// Chunk size for copying, because a record may be larger than memory.
const COPY_BYTES: u64 = 1 << 20;

/// Size of the spool's prefix that is never freed, because it contains the header.
const HEADER_BYTES: u64 = 1 << 20;

/// Amount of spooled input that is freed at a time.
const FREE_STEP_BYTES: u64 = 64 << 20;

/// Maximum number of file names tried in one directory, where earlier imports may have left files.
/// After that the next directory is tried.
const NAMES_MAX: u32 = 1_000;

/// A reader that spools piped input to disk, so that a record can be copied once it turns out to be
/// bad.
pub(super) struct Spool<R> {
    reader: R,
    file: File,
    /// Bytes consumed.
    offset: u64,
    /// Bytes written to the spool file.
    written: u64,
}

impl<R: BufRead> Spool<R> {
    /// Wraps `reader`, and also returns a handle to the spool file.
    pub(super) fn new(reader: R) -> io::Result<(Spool<R>, File)> {
        let file = tempfile::tempfile().or_else(|_| tempfile::tempfile_in("."))?;
        let copy = file.try_clone()?;
        Ok((Spool { reader, file, offset: 0, written: 0 }, copy))
    }
}

impl<R: BufRead> Read for Spool<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(buffer)?;
        self.consume(read);
        Ok(read)
    }
}

impl<R: BufRead> BufRead for Spool<R> {
    /// Spools every byte before returning it, because `consume` cannot report errors.
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        let available = self.reader.fill_buf()?;
        let new = &available[(self.written - self.offset) as usize..];
        self.file.write_all_at(new, self.written).map_err(|error| {
            let dir = std::env::temp_dir();
            let why = format!("cannot spool input in {} for --skip-bad: {error}", dir.display());
            io::Error::new(error.kind(), why)
        })?;
        self.written += new.len() as u64;
        Ok(available)
    }

    fn consume(&mut self, bytes: usize) {
        self.offset += bytes as u64;
        self.reader.consume(bytes);
    }
}

/// Writer of one source's bad records.
pub(super) struct BadRecords {
    input: File,
    /// If `input` is a spool file, the offset up to which it has been freed.
    freed: Option<u64>,
    header_lines: u64,
    /// Whether the records are DynamoDB's items, which an import recognizes only in their list.
    is_scan: bool,
    output: BadFile,
}

enum BadFile {
    /// Not created yet. The first bad record creates it under the first usable name.
    Pending(Vec<Candidates>),
    File(File, PathBuf),
}

/// Candidate file names in one directory: `people.bad.csv`, `people.bad-2.csv`.
struct Candidates {
    dir: PathBuf,
    stem: String,
    extension: String,
}

impl Candidates {
    /// Returns candidates next to the source, where they are easy to find, then in the temporary
    /// directory.
    fn of(source: &Path, is_file: bool, format: RecordFormat) -> Vec<Candidates> {
        let text = |part: Option<&std::ffi::OsStr>| {
            part.map(|part| part.to_string_lossy().into_owned()).unwrap_or_default()
        };
        let (stem, extension) = match is_file {
            true => (text(source.file_stem()), text(source.extension())),
            false => ("import".to_owned(), format!("{format:?}").to_lowercase()),
        };
        let source_dir = source.parent().filter(|_| is_file).unwrap_or(Path::new(""));
        let dirs = [source_dir.to_owned(), std::env::temp_dir()];
        dirs.map(|dir| Candidates { dir, stem: stem.clone(), extension: extension.clone() }).into()
    }

    fn create(&self) -> io::Result<(File, PathBuf)> {
        let Candidates { dir, stem, extension } = self;
        let extension = if extension.is_empty() { String::new() } else { format!(".{extension}") };
        for number in 1..=NAMES_MAX {
            let number = if number == 1 { String::new() } else { format!("-{number}") };
            let path = dir.join(format!("{stem}.bad{number}{extension}"));
            match files::append(&path, OpenOptions::new().create_new(true)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => return created.map(|file| (file, path)),
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }
}

impl BadRecords {
    /// Creates a writer for a source. `spool` is the spool file if the source is not a regular
    /// file.
    pub(super) fn new(
        source: &Path,
        spool: Option<File>,
        layout: Layout,
    ) -> Result<BadRecords, Failure> {
        let Layout { format, lines_before: header_lines, .. } = layout;
        let is_scan = format == RecordFormat::Dynamodb && layout.has_objects();
        let freed = spool.is_some().then_some(HEADER_BYTES);
        let output = BadFile::Pending(Candidates::of(source, spool.is_none(), format));
        let input = spool.map_or_else(|| File::open(source), Ok);
        let input = input.map_err(|error| Failure::io("read", source, &error))?;
        Ok(BadRecords { input, freed, header_lines, is_scan, output })
    }

    /// Sets the output file, either appending to it or truncating it. Fails if another import
    /// writes it.
    pub(super) fn set_output(
        &mut self,
        source: &Path,
        path: &Path,
        append: bool,
    ) -> Result<(), Failure> {
        if path.exists() && source.canonicalize().ok() == path.canonicalize().ok() {
            return Err(Failure::usage("--bad-file must differ from the input file"));
        }
        let unwritable = |error: io::Error| files::unwritable(path, &error);
        let file = files::append(path, OpenOptions::new().create(true)).map_err(unwritable)?;
        if !append {
            if path.is_file() {
                file.set_len(0).map_err(unwritable)?;
            }
            self.copy_header(&file).map_err(unwritable)?;
        }
        self.output = BadFile::File(file, path.to_owned());
        Ok(())
    }

    /// Returns the output file's path, once it exists.
    pub(super) fn path(&self) -> Option<&Path> {
        match &self.output {
            BadFile::Pending(_) => None,
            BadFile::File(_, path) => Some(path),
        }
    }

    /// Copies a byte range of the source, adding a final newline if needed.
    pub(super) fn save(&mut self, bytes: Range<u64>) -> Result<(), Failure> {
        if let BadFile::Pending(names) = &self.output {
            let created = names.iter().find_map(|names| names.create().ok());
            let Some((file, path)) = created else {
                let dirs = names.iter().map(|names| Path::new(".").join(&names.dir));
                let dirs: Vec<String> = dirs.map(|dir| dir.display().to_string()).collect();
                let what = format!("cannot save bad records in {}", dirs.join(", or "));
                return Err(Failure::failed(what).next("specify a file with --bad-file FILE"));
            };
            self.copy_header(&file).map_err(|error| Failure::io("write", &path, &error))?;
            self.output = BadFile::File(file, path);
        }
        let BadFile::File(output, path) = &self.output else { unreachable!("created above") };
        self.copy(bytes, output).map_err(|error| Failure::io("write", path, &error))
    }

    /// Frees spooled input before `offset`, because piped input may be larger than the disk.
    pub(super) fn release_before(&mut self, offset: u64) {
        let Some(freed) = self.freed.filter(|freed| offset > freed + FREE_STEP_BYTES) else {
            return;
        };
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        // A file system without hole punching keeps the whole spool.
        let _ = fallocate(&self.input, flags, freed, offset - freed);
        self.freed = Some(offset);
    }

    fn copy_header(&self, output: &File) -> io::Result<()> {
        let mut lines = BufReader::new(OffsetReader { file: &self.input, offset: 0 });
        let mut header = Vec::new();
        for _ in 0..self.header_lines {
            lines.read_until(b'\n', &mut header)?;
        }
        io::Write::write_all(&mut &*output, &header)
    }

    fn copy(&self, bytes: Range<u64>, mut output: &File) -> io::Result<()> {
        let mut input =
            OffsetReader { file: &self.input, offset: bytes.start }.take(bytes.end - bytes.start);
        let mut text = Vec::new();
        let mut last = b'\n';
        if self.is_scan {
            io::Write::write_all(&mut output, b"{\"Items\":[")?;
        }
        while (&mut input).take(COPY_BYTES).read_to_end(&mut text)? > 0 {
            last = *text.last().unwrap_or(&last);
            io::Write::write_all(&mut output, &text)?;
            text.clear();
        }
        if self.is_scan {
            io::Write::write_all(&mut output, b"]}")?;
        }
        if last == b'\n' { Ok(()) } else { io::Write::write_all(&mut output, b"\n") }
    }
}

/// A file reader with a private offset, which other users of the file do not affect.
struct OffsetReader<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for OffsetReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn csv() -> Layout {
        Layout { lines_before: 1, ..RecordFormat::Csv.into() }
    }

    #[test]
    fn bad_records_are_kept_under_their_header() {
        let dir = tempfile::tempdir().unwrap();
        let (source, path) = (dir.path().join("a.csv"), dir.path().join("bad.csv"));
        std::fs::write(&source, "key,value\na\nb,2\nc").unwrap();
        let open = || BadRecords::new(&source, None, csv()).unwrap();
        let named = |append| {
            let mut bad = open();
            bad.set_output(&source, &path, append).unwrap();
            bad
        };
        named(false).save(10..12).unwrap();
        let mut running = named(true);
        running.save(16..17).unwrap();
        let second = open().set_output(&source, &path, false).unwrap_err();
        assert!(second.what.ends_with("another command is writing it"), "{second:?}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "key,value\na\nc\n");
        assert!(open().set_output(&source, &source, false).is_err());
        assert_eq!(std::fs::read_to_string(&source).unwrap(), "key,value\na\nb,2\nc");
    }

    #[test]
    fn default_file_is_next_to_the_source_and_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("a.csv");
        std::fs::write(&source, "key,value\na\nb,2\n").unwrap();
        for name in ["a.bad.csv", "a.bad-2.csv"] {
            let mut bad = BadRecords::new(&source, None, csv()).unwrap();
            assert!(bad.path().is_none() && !dir.path().join(name).exists());
            bad.save(10..12).unwrap();
            assert_eq!(bad.path(), Some(&*dir.path().join(name)));
            assert_eq!(std::fs::read_to_string(dir.path().join(name)).unwrap(), "key,value\na\n");
        }
    }

    #[test]
    fn piped_input_is_spooled_until_written() {
        let text: Vec<u8> = (0..200).cycle().take(70 << 20).collect();
        let (mut spool, file) = Spool::new(BufReader::with_capacity(1 << 20, &text[..])).unwrap();
        let mut read = Vec::new();
        spool.read_to_end(&mut read).unwrap();
        assert_eq!(read, text);
        let mut bad =
            BadRecords::new(Path::new("-"), Some(file), RecordFormat::Tsv.into()).unwrap();
        let at = 66 << 20;
        bad.release_before(at);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bad");
        bad.set_output(Path::new("-"), &path, false).unwrap();
        bad.save(at..at + 5).unwrap();
        assert_eq!(std::fs::read(&path).unwrap()[..5], text[at as usize..at as usize + 5]);
    }
}
