package slowdisk

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Disk delays the fdatasync calls of one process. The kernel reports each call to this process, and waits for its
// response (seccomp_unotify(2)). strace could delay calls, too, but it slows down all system calls: a put would take
// twice as long even without any delay.
type Disk struct {
	delay    atomic.Int64 // time.Duration
	everyNth atomic.Int64 // only every n-th call is delayed
	syncs    atomic.Int64 // number of calls while there was a delay
	delayed  atomic.Int64
}

// Start starts a command, as its Start method does. There is no delay until SetDelay.
func Start(cmd *exec.Cmd) (*Disk, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}

	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	near, far := os.NewFile(uintptr(fds[0]), "near"), os.NewFile(uintptr(fds[1]), "far")
	defer near.Close()
	defer far.Close()
	conn, err := net.FileConn(near)
	if err != nil {
		return nil, err
	}

	const firstExtra = 3
	cmd.Args = append([]string{self, execCommand, strconv.Itoa(firstExtra + len(cmd.ExtraFiles)), cmd.Path}, cmd.Args...)
	cmd.Path, cmd.ExtraFiles = self, append(cmd.ExtraFiles, far)
	if err := cmd.Start(); err != nil {
		conn.Close()
		return nil, err
	}

	d := &Disk{}
	go d.serve(conn)
	return d, nil
}

// SetDelay delays every n-th of the fdatasync calls that begin from now on.
func (d *Disk) SetDelay(delay time.Duration, n int) {
	d.everyNth.Store(int64(max(n, 1)))
	d.delay.Store(int64(delay))
}

// Delayed returns how many calls were delayed.
func (d *Disk) Delayed() int { return int(d.delayed.Load()) }

// notification and response are struct seccomp_notif and struct seccomp_notif_resp of linux/seccomp.h.
type (
	notification struct {
		id         uint64
		pid, flags uint32
		data       [64]byte
	}
	response struct {
		id    uint64
		val   int64
		err   int32
		flags uint32
	}
)

// serve responds to each reported call after its delay, until the process and its children have exited.
func (d *Disk) serve(conn net.Conn) {
	fd, err := receiveListener(conn)
	if err != nil {
		return // seccomp is not allowed here, or the process has ended early
	}
	var delayed sync.WaitGroup
	defer func() {
		delayed.Wait()
		_ = unix.Close(fd)
	}()

	for {
		ready := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
		if _, err := unix.Poll(ready, -1); errors.Is(err, unix.EINTR) {
			continue
		}
		if ready[0].Revents&unix.POLLIN == 0 {
			return
		}
		var call notification
		if ioctl(fd, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)) != nil {
			continue // the thread was killed
		}

		delayed.Add(1)
		time.AfterFunc(d.nextDelay(), func() {
			defer delayed.Done()
			resp := response{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			_ = ioctl(fd, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&resp)) // this fails if the thread was killed
		})
	}
}

// nextDelay returns the delay of the next call.
func (d *Disk) nextDelay() time.Duration {
	delay := time.Duration(d.delay.Load())
	if delay == 0 || d.syncs.Add(1)%d.everyNth.Load() != 0 {
		return 0
	}
	d.delayed.Add(1)
	return delay
}

func ioctl(fd int, request uint, argument unsafe.Pointer) error {
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), uintptr(request), uintptr(argument)); errno != 0 {
		return errno
	}
	return nil
}

// receiveListener returns the seccomp descriptor that interceptSyncs sends.
func receiveListener(conn net.Conn) (int, error) {
	defer conn.Close()
	oob := make([]byte, unix.CmsgSpace(4))
	_, n, _, _, err := conn.(*net.UnixConn).ReadMsgUnix(make([]byte, 1), oob)
	if err != nil {
		return 0, err
	}
	messages, err := unix.ParseSocketControlMessage(oob[:n])
	if err != nil || len(messages) == 0 {
		return 0, fmt.Errorf("no descriptor: %w", err)
	}
	fds, err := unix.ParseUnixRights(&messages[0])
	if err != nil {
		return 0, err
	}
	return fds[0], nil
}

// execCommand is the first argument of a process that Start has started. The descriptor of a socket, the path of the
// program and its arguments follow.
const execCommand = "slowdisk-exec"

func init() {
	if len(os.Args) > 4 && os.Args[1] == execCommand {
		fmt.Fprintln(os.Stderr, "slowdisk:", execProgram(os.Args[2], os.Args[3], os.Args[4:]))
		os.Exit(1)
	}
}

// execProgram replaces this process by the program, and makes the kernel report its fdatasync calls to Start. If the
// system does not allow that, the program runs without delays.
func execProgram(socket, path string, args []string) error {
	runtime.LockOSThread() // the filter applies to this thread, and stays after exec
	fd, err := strconv.Atoi(socket)
	if err != nil {
		return err
	}
	unix.CloseOnExec(fd)
	if err := interceptSyncs(fd); err != nil {
		fmt.Fprintln(os.Stderr, "slowdisk: syncs cannot be delayed:", err)
	}
	return unix.Exec(path, args, os.Environ())
}

// interceptSyncs makes the kernel stop this thread at each fdatasync, also after exec, until the owner of the
// listener lets the call continue. It sends the listener over the socket.
func interceptSyncs(socket int) error {
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return err
	}
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the system call
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FDATASYNC, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
		unix.SECCOMP_FILTER_FLAG_NEW_LISTENER|unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return fmt.Errorf("seccomp: %w", errno)
	}
	return unix.Sendmsg(socket, []byte{0}, unix.UnixRights(int(listener)), nil, 0)
}
