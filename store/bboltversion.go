package store

import (
	"reflect"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"

	"go.etcd.io/bbolt"
)

const bboltModule = "go.etcd.io/bbolt"

// testedBboltVersions lists the bbolt versions whose private fields the store may change; see bboltFields. Before adding a
// version, review how it uses these fields and run this package's tests against it.
//
// The go.mod of an application that embeds a node can select any other version. The store then falls back to the public
// API of bbolt, which remaps a growing file only when no read transaction is open, and blocks new ones until then. To
// avoid a deadlock, the fallback keeps no idle read transaction, and no goroutine that has one waits for another.
var testedBboltVersions = []string{"v1.5.0", "v1.5.1"}

// fallbackMmapFactor multiplies Config.MmapBytes in the fallback, so that few files ever have to be remapped.
const fallbackMmapFactor = 16

// linkedBboltVersion returns the version of bbolt in this binary.
var linkedBboltVersion = sync.OnceValue(func() string {
	info, _ := debug.ReadBuildInfo()
	openPC := reflect.ValueOf(bbolt.Open).Pointer()
	source, _ := runtime.FuncForPC(openPC).FileLine(openPC)
	return bboltVersionOf(info, source)
})

// bboltVersionOf returns the version of bbolt from the build information, which may be nil. Test binaries list no
// dependencies there, so it also tries the path of one of bbolt's source files.
func bboltVersionOf(info *debug.BuildInfo, source string) string {
	if info != nil {
		for _, dep := range info.Deps {
			switch {
			case dep.Path != bboltModule:
			case dep.Replace == nil:
				return dep.Version
			case dep.Replace.Path == bboltModule:
				return dep.Replace.Version
			default:
				return "replaced by " + dep.Replace.Path
			}
		}
	}

	_, rest, ok := strings.Cut(source, bboltModule+"@")
	if !ok {
		return "unknown"
	}
	version, _, _ := strings.Cut(rest, "/")
	return version
}
