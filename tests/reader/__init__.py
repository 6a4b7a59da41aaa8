"""Runs the manual's commands and programs, and compares their output with the documented output.

A block's role follows the language in its fence, where the rendered page does not show it:

    bash, python        run in a terminal, or as a separate program
    toml                part of a draft, parsed with a template for the remaining settings
    text                the previous block's output; numbers, addresses and CIDs may differ, and … matches anything
    file=NAME           a file to write, in any language
    in=a,b              run in the folders a and b, each with its own terminal, instead of the page's folder
    runs                keep running in an additional terminal
    after               first wait for the folder's running command to exit
    stop                first stop the folder's running command, as a reader would with Ctrl-C
    fails               the command must exit with an error
    yes                 answer prompts with yes; TICKET is the ticket printed for the folder's name, or else the last
    later               this output must appear by the end of the page
    close               the percentages in this output must be within 15 points of the real ones
    checkout            run in the repository's root
    picture             a diagram, formula or generated excerpt, which is also assumed for text before the first command
    untried             not run, for a reason that is listed in `tests/test_docs.py`
"""
