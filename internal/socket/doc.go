// Package socket makes TCP connections cheaper for applications that send many small messages.
//
// [Optimize] wraps a connection, and [Listener] does so for all that it accepts. Reads and writes
// then make their system calls directly, without telling Go's scheduler. That is safe because
// sockets of package net never block: a read or write that would block fails with EAGAIN, and the
// goroutine waits in Go's network poller.
//
// Normally Go notifies its scheduler before each system call, because the call may block. If
// nothing else runs, that wakes a monitoring thread. For a millisecond or more, the thread checks
// every 20 microseconds whether the call has returned. Waking a thread is expensive in virtual
// machines. Direct calls saved a quarter of the CPU per operation, on both servers and clients. kvd's
// client uses them, too, unless the application sets client.Config.DisableRawSyscalls.
package socket
