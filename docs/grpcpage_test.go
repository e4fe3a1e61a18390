package docs

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/refpage"
)

// TestReferenceGRPC: the manual documents every service, method, message and enum of the API. The compiled descriptors
// provide the structure, and the .proto files provide the comments.
func TestReferenceGRPC(t *testing.T) {
	var page refpage.Page
	var source strings.Builder
	var types []string
	for _, file := range apiFiles() {
		text, err := os.ReadFile("../proto/" + file.Path())
		if err != nil {
			t.Fatal(err)
		}
		source.Write(text)
		for i := range file.Services().Len() {
			addService(t, &page, string(text), file.Services().Get(i))
		}
		for i := range file.Messages().Len() {
			types = append(types, string(file.Messages().Get(i).Name()))
		}
		for i := range file.Enums().Len() {
			types = append(types, string(file.Enums().Get(i).Name()))
		}
	}

	page.Section("Messages and enums")
	slices.Sort(types)
	for _, name := range types {
		comment, code := findDeclaration(t, source.String(), `\n(message|enum) `+name+` \{(\}|(?s:.*?)\n\})`)
		page.Subsection(name)
		page.Text(comment)
		page.Code("protobuf", code)
	}

	page.Check(t, "reference/grpc.md")
}

// apiFiles returns the files of the API's protobuf package, starting with kvd.proto.
func apiFiles() []protoreflect.FileDescriptor {
	files := []protoreflect.FileDescriptor{kvdpb.File_kvdpb_kvd_proto}
	protoregistry.GlobalFiles.RangeFilesByPackage(files[0].Package(), func(f protoreflect.FileDescriptor) bool {
		if f != files[0] {
			files = append(files, f)
		}
		return true
	})
	slices.SortFunc(files[1:], func(a, b protoreflect.FileDescriptor) int { return strings.Compare(a.Path(), b.Path()) })
	return files
}

func addService(t *testing.T, page *refpage.Page, source string, service protoreflect.ServiceDescriptor) {
	comment, body := findDeclaration(t, source, `\nservice `+string(service.Name())+` \{(?s:.*?)\n\}`)
	page.Section(string(service.Name()) + " service")
	page.Text(comment)
	for i := range service.Methods().Len() {
		m := service.Methods().Get(i)
		comment, _ := findDeclaration(t, body, `\n  rpc `+string(m.Name())+`\(`)
		if comment == "" {
			t.Errorf("%s has no comment", m.FullName())
		}
		page.Subsection(fmt.Sprintf("%s.%s", service.Name(), m.Name()))
		page.Text(messageLink(m.Input(), m.IsStreamingClient()) + " → " + messageLink(m.Output(), m.IsStreamingServer()))
		page.Text(comment)
	}
}

func messageLink(message protoreflect.MessageDescriptor, streams bool) string {
	if streams {
		return "stream " + sectionLink(string(message.Name()))
	}
	return sectionLink(string(message.Name()))
}

func sectionLink(name string) string { return "[" + name + "](#" + strings.ToLower(name) + ")" }

// findDeclaration returns the code that matches pattern, which starts with a newline, and the comment directly above it.
func findDeclaration(t *testing.T, source, pattern string) (comment, code string) {
	t.Helper()
	loc := regexp.MustCompile(pattern).FindStringIndex(source)
	if loc == nil {
		t.Fatalf("no declaration matches %s: run 'make proto'", pattern)
	}
	for _, line := range slices.Backward(strings.Split(source[:loc[0]], "\n")) {
		text, ok := strings.CutPrefix(strings.TrimSpace(line), "//")
		if !ok {
			break
		}
		comment = text + "\n" + comment
	}
	return comment, source[loc[0]:loc[1]]
}
