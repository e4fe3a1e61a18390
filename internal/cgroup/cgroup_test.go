package cgroup

import (
	"math"
	"testing"
	"testing/fstest"
)

// TestContainerLimits: the smallest limit of the process's own control group and those around it wins, in both versions of
// control groups.
func TestContainerLimits(t *testing.T) {
	for _, c := range []struct {
		name   string
		files  map[string]string
		memory int64
		quota  bool
	}{
		{"no system", nil, math.MaxInt64, false},
		{"machine", map[string]string{
			"proc/self/cgroup": "0::/user.slice\n", "proc/meminfo": "MemTotal:       1024 kB\nMemFree: 7 kB\n",
			"sys/fs/cgroup/user.slice/memory.max": "max\n", "sys/fs/cgroup/user.slice/cpu.max": "max 100000\n",
		}, 1 << 20, false},
		{"version 2", map[string]string{
			"proc/self/cgroup": "0::/pod/kvd\n", "proc/meminfo": "MemTotal: 1024000 kB\n",
			"sys/fs/cgroup/pod/kvd/memory.max": "max\n", "sys/fs/cgroup/pod/memory.max": "5000\n", "sys/fs/cgroup/pod/memory.high": "4000\n",
			"sys/fs/cgroup/pod/kvd/cpu.max": "150000 100000\n",
		}, 4000, true},
		{"version 1", map[string]string{
			"proc/self/cgroup": "5:cpuacct,cpu:/kvd\n4:memory:/kvd\n0::/\n",
			"sys/fs/cgroup/memory/kvd/memory.limit_in_bytes": "3000\n", "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n",
			"sys/fs/cgroup/cpu/kvd/cpu.cfs_quota_us": "-1\n",
		}, 3000, false},
		{"version 1, with the path of the host", map[string]string{
			"proc/self/cgroup":                           "5:cpu:/docker/1f\n4:memory:/docker/1f\n",
			"sys/fs/cgroup/memory/memory.limit_in_bytes": "2000\n", "sys/fs/cgroup/cpu/cpu.cfs_quota_us": "50000\n",
		}, 2000, true},
		{"version 1, with a hidden parent", map[string]string{
			"proc/self/cgroup":                 "4:memory:/tasks/a/b\n",
			"sys/fs/cgroup/memory/memory.stat": "cache 7\nhierarchical_memory_limit 1000\nhierarchical_memsw_limit 9\n",
		}, 1000, false},
	} {
		files := fstest.MapFS{}
		for name, text := range c.files {
			files[name] = &fstest.MapFile{Data: []byte(text)}
		}

		s := hostFS{files}
		if memory, quota := s.memoryLimit(), s.hasCPUQuota(); memory != c.memory || quota != c.quota {
			t.Errorf("%s: memory %d and a quota: %t, want %d and %t", c.name, memory, quota, c.memory, c.quota)
		}
	}
}
