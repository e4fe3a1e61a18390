package authz

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/kvd-io/kvd/server/audit"
)

// TestRPCsAreListed: rpcs has every method of kvd's services, and no call that is audited as a write counts as a read.
func TestRPCsAreListed(t *testing.T) {
	methods := 0
	protoregistry.GlobalFiles.RangeFilesByPackage("kvd.v1", func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			s := f.Services().Get(i)
			for j := range s.Methods().Len() {
				name := fmt.Sprintf("/%s/%s", s.FullName(), s.Methods().Get(j).Name())
				if r, ok := rpcs[name]; !ok {
					t.Errorf("%s is not in rpcs", name)
				} else if r.auditLevel == audit.LevelWrite && r.readOnly {
					t.Errorf("%s is audited as a write, but counts as a read", name)
				}
				methods++
			}
		}
		return true
	})

	if methods != len(rpcs) {
		t.Errorf("rpcs has %d methods, there are %d", len(rpcs), methods)
	}
}
