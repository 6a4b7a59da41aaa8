"""Reads the manual as a newcomer would: types its commands, runs its programs and compares what they show.

What a block is for stands behind the language of its fence, where a rendered page does not show it:

    bash, python        typed into a terminal; a program of its own
    toml                a part of a draft: read together with a template for the rest
    text                what the block before showed; numbers, addresses and CIDs differ, and … is what is left out
    file=NAME           of any language: a file to write
    in=a,b              in the folders a and b, each with a terminal of its own; else in the page's folder
    runs                in a further terminal, where it goes on
    after               only once what runs there has ended
    stop                first ends what runs there, as the page's reader would with Ctrl-C
    fails               the command ends with an error
    yes                 who is asked says yes; and TICKET is the one printed for the folder's name, or else the last
    later               this is shown by the time that the page ends
    close               the percentages in this output must be within 15 points of the real ones
    checkout            in the checkout's folder
    picture             a drawing, or a formula; text before the first command is one anyway
    untried             nobody runs it: `tests/test_docs.py` says why
"""
