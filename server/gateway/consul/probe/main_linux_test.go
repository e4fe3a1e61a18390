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

// TestMain runs the tests in a network namespace, where the hosts and the cloud's credential service have real
// addresses, and nothing outside can be reached. If the system allows no namespaces, loopback addresses stand for them.
func TestMain(m *testing.M) {
	if os.Getenv(insideNamespaceEnv) == "" {
		tests := exec.Command("/proc/self/exe", os.Args[1:]...)
		tests.Env = append(os.Environ(), insideNamespaceEnv+"=1")
		tests.Stdin = os.Stdin
		tests.Stdout = os.Stdout
		tests.Stderr = os.Stderr
		tests.SysProcAttr = &syscall.SysProcAttr{
			Cloneflags:  syscall.CLONE_NEWUSER | syscall.CLONE_NEWNET,
			UidMappings: []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}},
			GidMappings: []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}},
		}

		err := tests.Run()
		if err == nil || errors.As(err, new(*exec.ExitError)) {
			os.Exit(tests.ProcessState.ExitCode())
		}
		fmt.Println("there is no network namespace for the tests:", err)
		os.Exit(m.Run())
	}

	ownHost, otherHost = "10.0.0.7", "10.0.0.8"
	for i, addr := range []string{"127.0.0.1", ownHost, otherHost, cloudCredentials} {
		if err := addAddress(i, netip.MustParseAddr(addr)); err != nil {
			panic(err)
		}
	}
	os.Exit(m.Run())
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
