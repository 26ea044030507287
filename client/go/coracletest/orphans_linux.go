package coracletest

import "syscall"

// A test that times out, or panics on another goroutine, runs no cleanup.
func init() { attributes = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} }
