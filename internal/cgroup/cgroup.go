package cgroup

import (
	"bytes"
	"io/fs"
	"math"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
)

// MemoryLimit returns how many bytes the process may use, or math.MaxInt64 if that is unknown.
func MemoryLimit() int64 { return hostFS{os.DirFS("/")}.memoryLimit() }

// HasCPUQuota reports whether a container limits the CPU time of the process.
func HasCPUQuota() bool { return hostFS{os.DirFS("/")}.hasCPUQuota() }

// hostFS is the root of the host's file system.
type hostFS struct{ root fs.FS }

// cgroupLimits returns the limits that control groups set for the process, as the first word of each existing file in names.
// A limit may come from the process's own group or from any group around it, in version 1 or 2 of control groups. This is
// how containers are limited.
func (s hostFS) cgroupLimits(controller string, names ...string) []string {
	groups, err := fs.ReadFile(s.root, "proc/self/cgroup")
	if err != nil {
		return nil
	}

	var limits []string
	for text := range strings.Lines(string(groups)) {
		fields := strings.SplitN(strings.TrimSpace(text), ":", 3) // hierarchy:controllers:path
		if len(fields) < 3 {
			continue
		}

		mount := "sys/fs/cgroup"
		if fields[1] != "" { // version 1
			if !slices.Contains(strings.Split(fields[1], ","), controller) {
				continue
			}
			mount = path.Join(mount, controller)
		}

		// Inside a container, the path may be the host's, which does not exist here.
		for dir := path.Clean("/" + fields[2]); ; dir = path.Dir(dir) {
			for _, name := range names {
				text, err := fs.ReadFile(s.root, path.Join(mount, dir, name))
				// In cgroup v1, memory.stat includes the limits of groups that the container cannot see.
				if name == "memory.stat" {
					_, text, _ = bytes.Cut(text, []byte("hierarchical_memory_limit "))
				}
				if words := strings.Fields(string(text)); err == nil && len(words) > 0 {
					limits = append(limits, words[0])
				}
			}
			if dir == "/" {
				break
			}
		}
	}
	return limits
}

// memoryLimit returns how many bytes the process may use: the smallest limit of its containers, or the memory of the
// machine.
func (s hostFS) memoryLimit() int64 {
	most := int64(math.MaxInt64)
	for _, text := range s.cgroupLimits("memory", "memory.max", "memory.high", "memory.limit_in_bytes", "memory.stat") {
		if n, err := strconv.ParseInt(text, 10, 64); err == nil && n > 0 {
			most = min(most, n)
		}
	}
	info, err := fs.ReadFile(s.root, "proc/meminfo")
	if err != nil {
		return most
	}
	_, total, _ := strings.Cut(string(info), "MemTotal:")
	if words := strings.Fields(total); len(words) > 0 {
		if kib, err := strconv.ParseInt(words[0], 10, 64); err == nil && kib > 0 {
			most = min(most, kib<<10)
		}
	}
	return most
}

func (s hostFS) hasCPUQuota() bool {
	return slices.ContainsFunc(s.cgroupLimits("cpu", "cpu.max", "cpu.cfs_quota_us"), func(text string) bool {
		return text != "max" && text != "-1"
	})
}
