package docs

import (
	"fmt"
	"os"
	"path"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/test/harness/refpage"
)

// ordered is a YAML mapping that preserves the order of its keys.
type ordered[T any] []entry[T]

type entry[T any] struct {
	key   string
	value T
}

func (o *ordered[T]) UnmarshalYAML(n *yaml.Node) error {
	for pair := range slices.Chunk(n.Content, 2) {
		e := entry[T]{key: pair[0].Value}
		if err := pair[1].Decode(&e.value); err != nil {
			return err
		}
		*o = append(*o, e)
	}
	return nil
}

// openAPI is the subset of OpenAPI that the page shows.
type openAPI struct {
	Info    struct{ Description string }
	Servers []struct{ URL string }
	Paths   ordered[struct {
		Parameters []parameter
		Methods    map[string]operation `yaml:",inline"`
	}]
	Components struct {
		Parameters map[string]parameter
		Responses  struct{ Error payload }
		Schemas    ordered[schema]
	}
}

type operation struct {
	Summary, Description string
	Parameters           []parameter
	RequestBody          *payload `yaml:"requestBody"`
	Responses            ordered[payload]
}

type parameter struct {
	Ref                            string `yaml:"$ref"`
	Name, In, Description, Example string
	Required                       bool
	Schema                         schema
}

// payload is a request body or a response.
type payload struct {
	Description string
	Content     ordered[struct{ Schema *schema }]
}

type schema struct {
	Ref                           string `yaml:"$ref"`
	Type                          any
	Description, Default, Maximum string
	Enum, Required                []string
	Items                         *schema
	Properties                    ordered[schema]
	AllOf                         []schema `yaml:"allOf"`
	AnyOf                         []schema `yaml:"anyOf"`
}

// TestReferenceHTTP: the manual documents every operation and schema in the OpenAPI file.
func TestReferenceHTTP(t *testing.T) {
	text, err := os.ReadFile("../server/gateway/web/openapi.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var api openAPI
	if err := yaml.Unmarshal(text, &api); err != nil {
		t.Fatal(err)
	}

	var page refpage.Page
	page.Section("Overview")
	page.Text(api.Info.Description)
	page.Section("Errors")
	page.Text(sentence(api.Components.Responses.Error.Description))
	page.Text("Response body: " + api.Components.Responses.Error.types() + ".")

	page.Section("Endpoints")
	for _, route := range api.Paths {
		for _, method := range []string{"get", "head", "put", "post", "patch", "delete", "options"} {
			if op, ok := route.value.Methods[method]; ok {
				page.Subsection(strings.ToUpper(method) + " " + api.Servers[0].URL + route.key)
				op.Parameters = slices.Concat(route.value.Parameters, op.Parameters)
				api.addOperation(&page, op)
			}
		}
	}

	page.Section("Schemas")
	for _, s := range api.Components.Schemas {
		page.Subsection(s.key)
		page.Text(sentence(s.value.Description))
		s.value.addFields(&page, 0)
	}
	page.Check(t, "reference/http.md")
}

func (api *openAPI) addOperation(page *refpage.Page, op operation) {
	page.Text(sentence(op.Summary) + " " + sentence(op.Description))
	for _, p := range op.Parameters {
		if p.Ref != "" {
			p = api.Components.Parameters[path.Base(p.Ref)]
		}
		if p.Name == "timeout" || p.Name == "Idempotency-Key" { // the overview covers them
			continue
		}

		details := p.In + ", " + p.Schema.typeName()
		if p.Required {
			details += ", required"
		}
		description := sentence(p.Description)
		for _, note := range []entry[string]{{"Default", p.Schema.Default}, {"Maximum", p.Schema.Maximum}, {"Example", p.Example}} {
			if note.value != "" {
				description += " " + note.key + ": `" + note.value + "`."
			}
		}
		page.Item(0, definition("`"+p.Name+"`", details, description))
	}

	if op.RequestBody != nil {
		op.RequestBody.add(page, "Request body")
	}
	for _, response := range op.Responses {
		if response.key != "default" {
			response.value.add(page, "Response "+response.key)
		}
	}
}

func (p payload) add(page *refpage.Page, title string) {
	page.Item(0, definition("**"+title+"**", p.types(), p.Description))
	for _, media := range p.Content {
		if media.value.Schema != nil {
			media.value.Schema.addFields(page, 1)
		}
	}
}

func (p payload) types() string {
	var types []string
	for _, media := range p.Content {
		switch {
		case media.key == "application/octet-stream":
			types = append(types, "raw bytes")
		case media.value.Schema == nil:
			types = append(types, media.key)
		case media.key == "application/json":
			types = append(types, media.value.Schema.typeName())
		default:
			types = append(types, media.value.Schema.typeName()+" as "+media.key)
		}
	}
	return strings.Join(types, " or ")
}

func (s schema) typeName() string {
	switch {
	case s.Ref != "":
		return sectionLink(path.Base(s.Ref))
	case s.Items != nil:
		return "array of " + s.Items.typeName()
	case len(s.Enum) > 0:
		return "`" + strings.Join(s.Enum, "` or `") + "`"
	case len(s.AllOf) > 0:
		return "object"
	case s.Type == nil && len(s.AnyOf) == 0:
		return "any"
	}

	var names []string
	for _, variant := range s.AnyOf {
		names = append(names, variant.typeName())
	}
	switch types := s.Type.(type) {
	case string:
		return types
	case []any:
		for _, name := range types {
			names = append(names, fmt.Sprint(name))
		}
	}
	return strings.Join(names, " or ")
}

// addFields lists the fields that s defines inline. Named schemas are linked instead.
func (s schema) addFields(page *refpage.Page, depth int) {
	if s.Items != nil {
		s.Items.addFields(page, depth)
	}
	for _, part := range s.AllOf {
		if part.Ref != "" {
			page.Item(depth, "All fields of "+part.typeName())
		}
		part.addFields(page, depth)
	}
	for i, variant := range s.AnyOf {
		if variant.typeName() == "object" {
			page.Item(depth, fmt.Sprintf("Variant %d:", i+1))
			variant.addFields(page, depth+1)
		}
	}

	for _, field := range s.Properties {
		details := field.value.typeName()
		if !slices.Contains(s.Required, field.key) {
			details += ", optional"
		}
		page.Item(depth, definition("`"+field.key+"`", details, field.value.Description))
		field.value.addFields(page, depth+1)
	}
}

// definition formats "term (details): description", omitting empty parts.
func definition(term, details, description string) string {
	if details != "" {
		term += " (" + details + ")"
	}
	if description != "" {
		term += ": " + sentence(description)
	}
	return term
}

// sentence ends nonempty text with a period, and escapes asterisks, which Markdown would take as emphasis.
func sentence(text string) string {
	text = strings.TrimSpace(text)
	if text == "" {
		return ""
	}
	return strings.ReplaceAll(strings.TrimSuffix(text, "."), " *", ` \*`) + "."
}
