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

// cgroupLimits returns the first word of each named control file that exists in the process's cgroup or any of its
// ancestors. It supports both cgroup v1 and v2.
func (s hostFS) cgroupLimits(controller string, names ...string) []string {
	groups, err := fs.ReadFile(s.root, "proc/self/cgroup")
	if err != nil {
		return nil
	}

	var limits []string
	for line := range strings.Lines(string(groups)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3) // hierarchy:controllers:path
		if len(fields) < 3 {
			continue
		}

		controllers, cgroupPath := fields[1], fields[2]
		mount := "sys/fs/cgroup"
		if controllers != "" { // cgroup v1
			if !slices.Contains(strings.Split(controllers, ","), controller) {
				continue
			}
			mount = path.Join(mount, controller)
		}

		// Walk up to the root. Inside a container, the path may be the host's, which does not exist here.
		for dir := path.Clean("/" + cgroupPath); ; dir = path.Dir(dir) {
			for _, name := range names {
				if limit, ok := s.readLimit(path.Join(mount, dir, name)); ok {
					limits = append(limits, limit)
				}
			}
			if dir == "/" {
				break
			}
		}
	}
	return limits
}

// readLimit returns the limit in a control file, such as "50000" for a cpu.max that contains "50000 100000".
func (s hostFS) readLimit(file string) (limit string, ok bool) {
	text, err := fs.ReadFile(s.root, file)
	// In cgroup v1, memory.stat includes the limits of groups that the container cannot see.
	if path.Base(file) == "memory.stat" {
		_, text, _ = bytes.Cut(text, []byte("hierarchical_memory_limit "))
	}

	words := strings.Fields(string(text))
	if err != nil || len(words) == 0 {
		return "", false
	}
	return words[0], true
}

// memoryLimit returns the smallest cgroup memory limit, capped at the host's physical memory.
func (s hostFS) memoryLimit() int64 {
	limit := int64(math.MaxInt64)
	for _, text := range s.cgroupLimits("memory", "memory.max", "memory.high", "memory.limit_in_bytes", "memory.stat") {
		if n, err := strconv.ParseInt(text, 10, 64); err == nil && n > 0 {
			limit = min(limit, n)
		}
	}

	info, err := fs.ReadFile(s.root, "proc/meminfo")
	if err != nil {
		return limit
	}
	_, total, _ := strings.Cut(string(info), "MemTotal:")
	if words := strings.Fields(total); len(words) > 0 {
		if kib, err := strconv.ParseInt(words[0], 10, 64); err == nil && kib > 0 {
			limit = min(limit, kib<<10)
		}
	}
	return limit
}

func (s hostFS) hasCPUQuota() bool {
	quotas := s.cgroupLimits("cpu", "cpu.max", "cpu.cfs_quota_us")
	// An unlimited quota is "max" in cgroup v2 and "-1" in v1.
	return slices.ContainsFunc(quotas, func(quota string) bool { return quota != "max" && quota != "-1" })
}
