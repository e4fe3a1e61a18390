package disk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// commandTimeout limits each command. All of them are quick.
const commandTimeout = 30 * time.Second

// Requests for the ioctl system call, and the flag that makes a shutdown write nothing more, not even the journal.
const (
	fiFreeze            = 0xc0045877
	fiThaw              = 0xc0045878
	fsIocShutdown       = 0x8004587d
	shutdownImmediately = 2
)

// New creates a file system of the given size in an image file in dir, and mounts it at dir/name. The image needs
// only as much space as is written to it. New returns ErrUnsupported if this system or user cannot mount images. The
// disk is unmounted even if this process is killed.
func New(dir, name string, size int64) (*Disk, error) {
	d := &Disk{dir: filepath.Join(dir, name), image: filepath.Join(dir, name+".img")}
	err := os.Mkdir(d.dir, 0o700)
	if err == nil {
		err = os.WriteFile(d.image, nil, 0o600)
	}
	if err == nil {
		err = os.Truncate(d.image, size)
	}
	if err != nil {
		return nil, fmt.Errorf("make disk: %w", err)
	}

	if err := d.startUnmounter(); err != nil {
		return nil, fmt.Errorf("make disk: %w", err)
	}

	// Reserve no space for root, so that a full disk is full for all users.
	err = runCommand("mkfs.ext4", "-q", "-F", "-m", "0", d.image)
	if err == nil {
		err = d.mount()
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrUnsupported, errors.Join(err, d.Close()))
	}
	return d, nil
}

// runCommand collects the output in a file. Goroutines that wait for a pipe would let a replayed bubble continue meanwhile.
func runCommand(name string, args ...string) error {
	out, err := os.CreateTemp("", "kvd-command-")
	if err != nil {
		return err
	}
	defer os.Remove(out.Name()) //nolint:errcheck // a temporary file
	defer out.Close()

	ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Stdout, cmd.Stderr = out, out
	err = start(cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		text, readErr := os.ReadFile(out.Name())
		return errors.Join(fmt.Errorf("%s: %w: %s", name, err, bytes.TrimSpace(text)), readErr)
	}
	return nil
}

// unmountScript waits until its input is closed, and then removes the disk. A frozen disk cannot be unmounted, so it
// is thawed first.
const unmountScript = `cat
if mountpoint -q "$1"; then fsfreeze -u "$1"; umount -l "$1"; fi &&
rm -f "$2" && rmdir "$1"`

// startUnmounter starts a process that unmounts the disk when this process ends, even if this process is killed. It
// has a session of its own, so signals to the process group of this process do not reach it.
func (d *Disk) startUnmounter() error {
	d.unmounter = exec.CommandContext(context.Background(), "sh", "-c", unmountScript, "sh", d.dir, d.image)
	d.unmounter.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	var err error
	d.unmounterInput, err = d.unmounter.StdinPipe()
	if err == nil {
		err = start(d.unmounter)
	}
	return err
}

func (d *Disk) mount() error {
	// By default, ext4 commits its journal every 5 seconds, which also writes unsynced data.
	if err := runCommand("mount", "-o", "loop,commit=300", d.image, d.dir); err != nil {
		return fmt.Errorf("mount %s: %w", d.dir, err)
	}
	return nil
}

// ioctl sends a request to the file system.
func (d *Disk) ioctl(request uint, value int) error {
	f, err := os.Open(d.dir)
	if err != nil {
		return err
	}
	defer f.Close()
	return unix.IoctlSetPointerInt(int(f.Fd()), request, value)
}

// Freeze makes all writes and syncs wait until Thaw.
func (d *Disk) Freeze() error {
	if err := d.ioctl(fiFreeze, 0); err != nil {
		return fmt.Errorf("freeze %s: %w", d.dir, err)
	}
	return nil
}

// Thaw ends Freeze.
func (d *Disk) Thaw() error {
	if err := d.ioctl(fiThaw, 0); err != nil {
		return fmt.Errorf("thaw %s: %w", d.dir, err)
	}
	return nil
}

// Fill uses all free space of the disk.
func (d *Disk) Fill() error {
	f, err := os.OpenFile(filepath.Join(d.dir, fillerName), os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return fmt.Errorf("fill %s: %w", d.dir, err)
	}
	defer f.Close()

	var st unix.Statfs_t
	if err := unix.Fstatfs(int(f.Fd()), &st); err != nil {
		return fmt.Errorf("fill %s: %w", d.dir, err)
	}

	block := st.Bsize
	size := int64(0)
	for step := max(int64(st.Bfree), 1) * block; step >= block; {
		switch err := unix.Fallocate(int(f.Fd()), 0, size, step); {
		case err == nil:
			size += step
		case errors.Is(err, unix.ENOSPC):
			step = step / 2 / block * block
		case !errors.Is(err, unix.EINTR):
			return fmt.Errorf("fill %s: %w", d.dir, err)
		}
	}
	return nil
}

func (d *Disk) shutdown() error {
	if err := d.ioctl(fsIocShutdown, shutdownImmediately); err != nil {
		return fmt.Errorf("cut the power of %s: %w", d.dir, err)
	}
	return nil
}

// flushRange writes the changed pages of a part of a file to the disk. Unlike a sync, it does not write the file's
// metadata.
func flushRange(f *os.File, offset, length int64) error {
	return unix.SyncFileRange(int(f.Fd()), offset, length,
		unix.SYNC_FILE_RANGE_WAIT_BEFORE|unix.SYNC_FILE_RANGE_WRITE|unix.SYNC_FILE_RANGE_WAIT_AFTER)
}

// Restore brings a disk back after PowerCut, with the data that was synced. All its files must be closed. Restore mounts a
// copy of the image, because an older mount namespace, such as a container's, may still have the old file system. Mounting
// the same image again would return that one, which fails all operations.
func (d *Disk) Restore() error {
	restored := d.image + ".restored"
	err := runCommand("umount", d.dir)
	if err == nil {
		err = runCommand("cp", "--sparse=always", d.image, restored)
	}
	if err == nil {
		err = os.Rename(restored, d.image)
	}
	if err != nil {
		return fmt.Errorf("restore %s: %w", d.dir, err)
	}
	return d.mount()
}

// lowestDescriptor has a lower file descriptor than any file opened later. See trackRelease.
var lowestDescriptor = mustOpenNull()

func mustOpenNull() *os.File {
	f, err := os.Open(os.DevNull)
	if err != nil {
		panic(err)
	}
	return f
}

// trackRelease is called before a child process starts. It returns a function that waits until the child has released
// its copies of this process's open files. The kernel closes them when the child executes its program, in the order
// of the descriptors or in reverse order. The parent continues before that, and on a busy system the child may pause
// in the middle. So trackRelease gives the child one pipe below and one above all other descriptors. Both are closed
// only when all files between them are.
func trackRelease() (released func() error, err error) {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return nil, fmt.Errorf("limit of open files: %w", err)
	}
	highest := int(min(limit.Cur, 4096)) - 1 // above the descriptors of all other files

	var parentEnds, childEnds []int // ends of the pipes that are still to be closed
	closeAll := func(fds []int) (err error) {
		for _, fd := range fds {
			err = errors.Join(err, unix.Close(fd))
		}
		return err
	}

	addPipe := func(dup func(end int) (int, error)) error {
		var pipe [2]int
		if err := unix.Pipe2(pipe[:], unix.O_CLOEXEC); err != nil {
			return fmt.Errorf("make a pipe: %w", err)
		}
		parentEnds, childEnds = append(parentEnds, pipe[0]), append(childEnds, pipe[1])
		duplicate, err := dup(pipe[1])
		if err == nil && duplicate != int(lowestDescriptor.Fd()) {
			childEnds = append(childEnds, duplicate)
		}
		return err
	}

	restore := func() error { return nil }
	err = errors.Join(
		addPipe(func(end int) (int, error) { return unix.FcntlInt(uintptr(end), unix.F_DUPFD_CLOEXEC, highest) }),
		addPipe(func(end int) (int, error) {
			saved, err := unix.FcntlInt(lowestDescriptor.Fd(), unix.F_DUPFD_CLOEXEC, 0)
			if err != nil {
				return 0, err
			}
			restore = func() error {
				return errors.Join(unix.Dup3(saved, int(lowestDescriptor.Fd()), unix.O_CLOEXEC), unix.Close(saved))
			}
			return int(lowestDescriptor.Fd()), unix.Dup3(end, int(lowestDescriptor.Fd()), unix.O_CLOEXEC)
		}),
	)
	if err != nil {
		return nil, errors.Join(err, restore(), closeAll(childEnds), closeAll(parentEnds))
	}

	return func() error {
		err := errors.Join(restore(), closeAll(childEnds))
		for _, end := range parentEnds {
			for n := 1; n != 0 && err == nil; {
				n, err = unix.Read(end, make([]byte, 1))
				if errors.Is(err, unix.EINTR) {
					n, err = 1, nil
				}
			}
		}
		return errors.Join(err, closeAll(parentEnds))
	}, nil
}
