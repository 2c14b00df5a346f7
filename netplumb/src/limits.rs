//! Names the setting behind an error that means that a limit of the kernel is reached. The kernel's own text, such as "No
//! space left on device", points elsewhere.

use std::io;

/// Adds the name of `setting` to an error whose number is `errno`. Returns other errors as they are.
pub fn naming(setting: &str, errno: i32, error: io::Error) -> io::Error {
    if error.raw_os_error() != Some(errno) {
        return error;
    }
    io::Error::new(error.kind(), format!("{error}: raise {setting}"))
}

/// The same for the limits on open files, which any call can meet.
pub fn of_files(error: io::Error) -> io::Error {
    let error = naming("the agent's limit on open files (LimitNOFILE, or `ulimit -Hn`)", libc::EMFILE, error);
    naming("fs.file-max", libc::ENFILE, error)
}

/// The same for the start of a thread.
pub fn of_threads(error: io::Error) -> io::Error {
    naming("the agent's limit on tasks (TasksMax, or pids.max), or kernel.threads-max", libc::EAGAIN, error)
}

/// Whether an error that has become text was caused by a limit on open files.
pub fn blames_files(message: &str) -> bool {
    [libc::EMFILE, libc::ENFILE]
        .into_iter()
        .any(|errno| message.contains(&io::Error::from_raw_os_error(errno).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_error_of_a_limit_names_its_setting() {
        assert!(of_files(io::Error::from_raw_os_error(libc::EMFILE)).to_string().contains("LimitNOFILE"));
        assert!(of_files(io::Error::from_raw_os_error(libc::ENFILE)).to_string().contains("fs.file-max"));
        assert_eq!(of_files(io::Error::from_raw_os_error(libc::EBUSY)).raw_os_error(), Some(libc::EBUSY));
    }
}
