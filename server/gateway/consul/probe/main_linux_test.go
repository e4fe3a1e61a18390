package probe

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

// insideNamespaceEnv is set in the process that runs in the network namespace.
const insideNamespaceEnv = "KVD_TEST_NETWORK"

// statusNoAddresses is the exit status of a process that may not configure its namespace. Ubuntu 24.04 lets ordinary users
// create namespaces, but denies them all capabilities there.
const statusNoAddresses = 77

// TestMain runs the tests in a network namespace, where the hosts and the cloud's credential service have real
// addresses, and nothing outside can be reached. If the system allows no namespaces, loopback addresses stand for them.
func TestMain(m *testing.M) {
	if os.Getenv(insideNamespaceEnv) == "" {
		status, err := runInNamespace(0, os.Args[1:]...)
		if err != nil {
			fmt.Println("there is no network namespace for the tests:", err)
			status = m.Run()
		}
		os.Exit(status)
	}

	ownHost, otherHost = "10.0.0.7", "10.0.0.8"
	for i, addr := range []string{"127.0.0.1", ownHost, otherHost, cloudCredentials} {
		if err := addAddress(i, netip.MustParseAddr(addr)); err != nil {
			fmt.Println("add an address to the network namespace:", err)
			os.Exit(statusNoAddresses)
		}
	}
	os.Exit(m.Run())
}

// runInNamespace runs the tests in a new network namespace, as the given user of a new user namespace, and returns their
// exit status. It returns an error if the namespace cannot be created or configured.
func runInNamespace(uid int, args ...string) (status int, err error) {
	tests := exec.Command("/proc/self/exe", args...)
	tests.Env = append(os.Environ(), insideNamespaceEnv+"=1")
	tests.Stdin = os.Stdin
	tests.Stdout = os.Stdout
	tests.Stderr = os.Stderr
	tests.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:  syscall.CLONE_NEWUSER | syscall.CLONE_NEWNET,
		UidMappings: []syscall.SysProcIDMap{{ContainerID: uid, HostID: os.Getuid(), Size: 1}},
		GidMappings: []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}},
	}

	err = tests.Run()
	if err != nil && !errors.As(err, new(*exec.ExitError)) {
		return 0, err
	}
	status = tests.ProcessState.ExitCode()
	if status == statusNoAddresses {
		return 0, errors.New("the namespace cannot be configured")
	}
	return status, nil
}

// TestNamespaceWithoutCapabilities: a namespace that cannot be configured counts as none, and not as a failure of the tests.
func TestNamespaceWithoutCapabilities(t *testing.T) {
	const ordinaryUser = 1000 // only user 0 keeps its capabilities in the namespace
	if status, err := runInNamespace(ordinaryUser, "-test.run=^$"); err == nil {
		t.Errorf("got exit status %d, want an error about the namespace", status)
	}
}

// addAddress gives the loopback interface another address.
func addAddress(number int, addr netip.Addr) error {
	s, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)
	if err != nil {
		return err
	}
	defer unix.Close(s)

	name := "lo"
	if number > 0 {
		name = fmt.Sprintf("lo:%d", number)
	}
	r, err := unix.NewIfreq(name)
	if err != nil {
		return err
	}
	if err := r.SetInet4Addr(addr.AsSlice()); err != nil {
		return err
	}
	if err := unix.IoctlIfreq(s, unix.SIOCSIFADDR, r); err != nil {
		return fmt.Errorf("%s for %s: %w", addr, name, err)
	}

	r.SetUint16(unix.IFF_UP)
	return unix.IoctlIfreq(s, unix.SIOCSIFFLAGS, r)
}
