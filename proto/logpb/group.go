package logpb

// WithCommands returns a group with the identity and the fences of x, and other commands.
func (x *Group) WithCommands(commands []*Command) *Group {
	return &Group{
		ClientId: x.ClientId,
		Acked:    x.Acked,
		FirstRev: x.FirstRev,
		Fences:   x.Fences,
		Commands: commands,
	}
}

// AsWrite returns a put, a delete or a range delete as the write of a transaction, or nil for any other command.
func (x *Command) AsWrite() *Write {
	switch op := x.Op.(type) {
	case *Command_Put:
		return &Write{Op: &Write_Put{Put: op.Put}}
	case *Command_Delete:
		return &Write{Op: &Write_Delete{Delete: op.Delete}}
	case *Command_DeleteRange:
		return &Write{Op: &Write_DeleteRange{DeleteRange: op.DeleteRange}}
	}
	return nil
}
