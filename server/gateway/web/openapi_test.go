package web

import (
	"bytes"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/internal/jsonapi"
)

// These types have the fields of OpenAPI 3.1 that openapi.yaml uses, and the test rejects all others. A description
// with a comma and without quotes would give its parameter such a field.
type (
	document struct {
		OpenAPI  string
		Info     struct{ Title, Version, Description string }
		Servers  []struct{ URL string }
		Security []map[string][]string
		Paths    map[string]struct {
			Parameters                    []parameter
			Get, Put, Patch, Post, Delete *operation
		}
		Components struct {
			SecuritySchemes map[string]struct{ Type, Scheme string } `yaml:"securitySchemes"`
			Parameters      map[string]parameter
			Responses       map[string]response
			Schemas         map[string]schema
		}
	}
	operation struct {
		ID                   string `yaml:"operationId"`
		Summary, Description string
		Parameters           []parameter
		RequestBody          *requestBody `yaml:"requestBody"`
		Responses            map[string]response
	}
	requestBody struct {
		Required bool
		Content  map[string]media
	}
	parameter struct {
		Ref                   string `yaml:"$ref"`
		Name, In, Description string
		Required              bool
		Schema                *schema
		Example               any
	}
	response struct {
		Ref         string `yaml:"$ref"`
		Description string
		Headers     map[string]parameter
		Content     map[string]media
	}
	media struct {
		Schema  *schema
		Example any
	}
	schema struct {
		Ref                 string `yaml:"$ref"`
		Type                any
		Format, Description string
		Enum, Required      []string
		Minimum, Maximum    *int
		MinLength           int `yaml:"minLength"`
		MaxLength           int `yaml:"maxLength"`
		Default             any
		Properties          map[string]schema
		Items               *schema
		AnyOf               []schema `yaml:"anyOf"`
		AllOf               []schema `yaml:"allOf"`
	}
)

// describedAPI reads openapi.yaml.
func describedAPI(t *testing.T) *document {
	t.Helper()
	d, dec := new(document), yaml.NewDecoder(bytes.NewReader(openAPI))
	dec.KnownFields(true)
	if err := dec.Decode(d); err != nil {
		t.Fatal(err)
	}
	return d
}

// operations returns the operations of a path, by method.
func (d *document) operations(path string) map[string]*operation {
	p := d.Paths[path]
	byMethod := map[string]*operation{
		http.MethodGet: p.Get, http.MethodPut: p.Put, http.MethodPatch: p.Patch, http.MethodPost: p.Post, http.MethodDelete: p.Delete,
	}
	maps.DeleteFunc(byMethod, func(_ string, o *operation) bool { return o == nil })
	return byMethod
}

// resolve returns the parameter to which a reference points.
func (d *document) resolve(p parameter) parameter {
	if name, ok := strings.CutPrefix(p.Ref, "#/components/parameters/"); ok {
		return d.Components.Parameters[name]
	}
	return p
}

// TestOpenAPIIsValid: openapi.yaml is valid input for client generators.
func TestOpenAPIIsValid(t *testing.T) {
	d, ids := describedAPI(t), map[string]string{}
	for path := range d.Paths {
		for method, o := range d.operations(path) {
			location := method + " " + path
			if other := ids[o.ID]; o.ID == "" || other != "" { // generators name functions by it
				t.Errorf("%s has the operationId %q, as has %q", location, o.ID, other)
			}
			ids[o.ID] = location

			names := map[string]bool{}
			for _, p := range slices.Concat(d.Paths[path].Parameters, o.Parameters) {
				p = d.resolve(p)
				// OpenAPI allows one name in two locations, but many client libraries pass arguments by name alone.
				if names[strings.ToLower(p.Name)] {
					t.Errorf("%s has two parameters called %s", location, p.Name)
				}
				names[strings.ToLower(p.Name)] = true

				if p.Name == "" || (p.In != "query" && p.In != "path" && p.In != "header") || (p.In == "path" && !p.Required) || p.Schema == nil {
					t.Errorf("%s has an incomplete parameter: %+v", location, p)
					continue
				}
				d.checkSchema(t, location+" ?"+p.Name, *p.Schema)
			}

			if len(o.Responses) == 0 {
				t.Errorf("%s has no responses", location)
			}
			for status, r := range o.Responses {
				if name, ok := strings.CutPrefix(r.Ref, "#/components/responses/"); ok {
					r = d.Components.Responses[name]
				}
				if r.Description == "" {
					t.Errorf("%s: the response %s has no description", location, status)
				}
				d.checkContent(t, location, r.Content)
			}
			if o.RequestBody != nil {
				d.checkContent(t, location, o.RequestBody.Content)
			}
		}
	}

	for name, s := range d.Components.Schemas {
		d.checkSchema(t, name, s)
	}
}

// checkContent checks that generators can derive a type for a body.
func (d *document) checkContent(t *testing.T, location string, content map[string]media) {
	t.Helper()
	for mediaType, m := range content {
		if m.Schema == nil || strings.Contains(mediaType, "*") {
			t.Errorf("%s: got %s with schema %v, want a specific type and a schema", location, mediaType, m.Schema)
			continue
		}
		d.checkSchema(t, location, *m.Schema)
	}
}

// checkSchema checks a schema for generators. They use 32 bits for integers without a format, and revisions are longer.
func (d *document) checkSchema(t *testing.T, location string, s schema) {
	t.Helper()
	if name, ok := strings.CutPrefix(s.Ref, "#/components/schemas/"); s.Ref != "" {
		if _, exists := d.Components.Schemas[name]; !ok || !exists {
			t.Errorf("%s: there is no %s", location, s.Ref)
		}
		return
	}

	types, _ := s.Type.([]any) // such as [integer, "null"]
	if (s.Type == "integer" || slices.Contains(types, any("integer"))) && s.Format != "int64" {
		t.Errorf("%s is an integer of the format %q, want int64", location, s.Format)
	}
	if s.Type == nil && len(s.AnyOf)+len(s.AllOf) == 0 {
		t.Errorf("%s has no type", location)
	}

	for name, field := range s.Properties {
		d.checkSchema(t, location+"."+name, field)
	}
	for _, part := range slices.Concat(s.AnyOf, s.AllOf) {
		d.checkSchema(t, location, part)
	}
	if s.Items != nil {
		d.checkSchema(t, location+"[]", *s.Items)
	}
}

// TestOpenAPIDescribesAllRoutes: openapi.yaml describes each route with its parameters, headers and body, and nothing else.
func TestOpenAPIDescribesAllRoutes(t *testing.T) {
	d := describedAPI(t)
	described := map[*route]bool{}
	for path := range d.Paths {
		for method, o := range d.operations(path) {
			r, _, err := findRoute(method, strings.TrimPrefix(path, "/"), false)
			if err != nil {
				t.Errorf("%s %s is described, and there is none: %v", method, path, err)
				continue
			}
			described[r] = true

			var got []string
			for _, p := range slices.Concat(d.Paths[path].Parameters, o.Parameters) {
				// These headers are described only where they make a difference.
				p = d.resolve(p)
				isOptional := p.Name == retryHeader || (p.Name == ifNoneMatch && method == http.MethodGet)
				if p.In != "path" && !isOptional {
					got = append(got, p.Name)
				}
			}
			want := slices.Concat(r.params, r.headers, []string{"timeout"})
			want = slices.DeleteFunc(want, func(p string) bool { return r.hasName && p == "key" })
			if r.hasHeader(idempotencyHeader) {
				want = append(want, idempotencyHeader)
			}

			slices.Sort(got)
			slices.Sort(want)
			if !slices.Equal(got, want) {
				t.Errorf("%s takes %v, and is described with %v", r.pattern(), want, got)
			}
			if (o.RequestBody != nil) != (r.maxBody > 0) {
				t.Errorf("%s takes a body of %d bytes, and is described with %v", r.pattern(), r.maxBody, o.RequestBody)
			}
		}
	}

	for i := range routes {
		if !described[&routes[i]] {
			t.Errorf("%s is not described", routes[i].pattern())
		}
	}

	if r, _, err := findRoute(http.MethodGet, "nothing", false); err == nil {
		t.Errorf("%v responds for a nonexistent path", r)
	}
}

// TestOpenAPIDescribesTransactions: the schema has exactly the fields that the parser accepts.
func TestOpenAPIDescribesTransactions(t *testing.T) {
	d := describedAPI(t)
	d.checkFields(t, d.Components.Schemas["Txn"], reflect.TypeFor[jsonapi.Txn]())
}

func (d *document) checkFields(t *testing.T, s schema, goType reflect.Type) {
	t.Helper()
	for goType.Kind() == reflect.Pointer || goType.Kind() == reflect.Slice {
		goType = goType.Elem()
	}
	if goType.Kind() != reflect.Struct {
		return
	}
	if s.Items != nil {
		s = *s.Items
	}
	if name, ok := strings.CutPrefix(s.Ref, "#/components/schemas/"); ok {
		s = d.Components.Schemas[name]
	}

	var want []string
	for _, field := range reflect.VisibleFields(goType) {
		if name, _, _ := strings.Cut(field.Tag.Get("json"), ","); name != "" {
			want = append(want, name)
			d.checkFields(t, s.Properties[name], field.Type)
		}
	}
	slices.Sort(want)
	if got := slices.Sorted(maps.Keys(s.Properties)); !slices.Equal(got, want) {
		t.Errorf("%v: got the fields %v, want %v", goType, got, want)
	}
}
