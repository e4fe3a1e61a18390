// Package cgroup reads the memory and CPU limits of the process from Linux control groups.
package cgroup
