// Package connlimit limits the connections of a port by open files, host and memory.
package connlimit
